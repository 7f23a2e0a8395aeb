"""Scripts and train functions that tests run in other processes."""
