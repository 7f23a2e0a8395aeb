"""Local SGD on top of any backend: workers make several optimizer steps between exchanges."""
