"""The progress display for terminals and notebooks."""
