"""Microbenchmarks behind `paceline bench`, which produce a hardware profile."""
