"""`paceline calc`: textbook formulas for distributed training. Importing `entries` registers all of them."""
