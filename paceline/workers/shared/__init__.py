"""The shared-memory backend, `via = "shared"`."""
