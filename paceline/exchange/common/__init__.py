"""Helpers shared by several backends."""
