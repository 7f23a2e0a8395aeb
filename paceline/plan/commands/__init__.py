"""Entry points of the `plan`, `describe`, `hardware` and `presets` commands."""
