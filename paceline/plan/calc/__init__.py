"""`paceline calc`: textbook formulas for distributed training. Importing `command` registers all of them."""
