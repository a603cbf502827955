"""Applications. They use the rest of the package, which loads them on demand."""
