"""The same programs on two versions of the package."""
