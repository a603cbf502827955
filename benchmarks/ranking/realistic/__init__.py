"""EF-SOBA+ and a tuned SOBA, on problems of realistic sizes."""
