"""Tests of Hugging Face and Lightning, run by `make integrations`. A test that downloads must opt in."""

import os
from collections.abc import Iterator
from unittest import mock

import pytest

os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
# Without pyarrow's background thread, workers can be forked with the libraries already imported.
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"


@pytest.fixture(autouse=True)
def _reset_libraries() -> Iterator[None]:
    """Undo the libraries' global changes. A changed environment would also restart the fork server."""
    from accelerate.state import AcceleratorState, GradientState

    with mock.patch.dict(os.environ):
        yield
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


# It imports a library that its test writes.
collect_ignore = ["programs/with_average.py"]
