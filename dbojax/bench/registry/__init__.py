"""From names to tasks, data, methods, graphs and compressors. It is internal."""
