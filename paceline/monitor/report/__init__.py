"""Summaries, comparisons and plots, computed from event logs."""
