"""`paceline check`: compare a few steps of a script in one process, on two workers, and across a resume."""
