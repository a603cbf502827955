"""`compose`, which builds a method from an oracle and strategies."""
