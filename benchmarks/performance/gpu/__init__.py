"""Times on a GPU beside their goals, and results beside a CPU's."""
