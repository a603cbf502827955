"""From runs to curves. It knows no names and draws nothing. It is internal."""
