"""What the ways of sharing a model's work have in common: `pipeline/`, `divided/` and `turns/` build on it."""
