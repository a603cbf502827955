"""Published methods that the five systems are compared with."""
