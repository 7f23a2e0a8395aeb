"""The progress display for Jupyter: one cell output that is updated in place."""

from __future__ import annotations

import io
from typing import Any

from rich.console import Console, RenderableType

PAGE = '<pre style="line-height: normal; white-space: pre">{code}</pre>'


class NotebookLive:
    """A replacement for `rich.live.Live`, which would require ipywidgets."""

    def __init__(self) -> None:
        self._output: Any = None

    def start(self) -> None:
        from IPython.display import display

        self._output = display({"text/plain": "starting"}, raw=True, display_id=True)

    def update(self, view: RenderableType, *, refresh: bool = True) -> None:
        console = Console(file=io.StringIO(), record=True, width=120, force_jupyter=False, color_system="truecolor")
        console.print(view)
        html = console.export_html(inline_styles=True, code_format=PAGE, clear=False)
        self._output.update({"text/html": html, "text/plain": console.export_text()}, raw=True)

    def stop(self) -> None:
        """Leave the last view as it is."""
