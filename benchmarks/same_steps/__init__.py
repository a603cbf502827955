"""Whether two versions of the package take exactly the same steps."""
