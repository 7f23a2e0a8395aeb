"""Train one script with several methods and compare the results."""
