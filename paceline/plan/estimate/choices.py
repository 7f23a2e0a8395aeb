"""Valid values of plan options, kept separate so that `--help` imports little."""

from typing import Literal

Goal = Literal["time", "cost", "quality"]
Recompute = Literal["none", "selective", "full"]
Schedule = Literal["gpipe", "1f1b", "interleaved", "zero-bubble"]
