"""Planner output: tables, JSON, explanations, plots and job files."""
