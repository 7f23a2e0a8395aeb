"""Distribute each epoch's examples among the workers."""
