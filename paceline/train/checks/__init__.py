"""Warnings about script mistakes that would silently change the result of distributed training."""
