"""The public entry points, which resolve their arguments and choose a way to launch."""
