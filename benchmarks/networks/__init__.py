"""Networks as x and as y, against what a practitioner would run."""
