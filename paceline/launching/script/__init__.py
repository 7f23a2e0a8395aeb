"""Load the user's script and train function in child processes."""
