"""Runnable examples. As a namespace package, this would be hidden by the `examples` package that Opacus installs."""
