"""Models that fit on no machine, and runs on eight machines."""
