"""Named algorithms as points in the space of settings. Those that are built of others' ideas say where they differ."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from paceline.errors import JobError, nearest

PLAIN: dict[str, Any] = {
    "when": "bsp", "via": "servers", "every": 1, "outer": "", "parts": 1, "delay": 0, "mix": 1.0, "codec": "none",
    "codec_down": "none", "merge": "mean", "autotune": False,
}  # fmt: skip
"""What an algorithm is made of; a preset that does not name one of these has it so."""


@dataclass(frozen=True)
class Preset:
    """An algorithm: its paper, what it does in a line, with what differs here, and its settings, in which `{others}`
    stands for all workers but one, and `{share}` for an equal part of 0.9."""

    paper: str
    does: str
    settings: dict[str, Any]


PRESETS = {
    "auto": Preset(
        "-",
        "Measures step time and bandwidth. Stays synchronous if the link allows, and otherwise takes local steps with "
        "a compressed exchange that overlaps compute.",
        {"autotune": True},
    ),
    "sync-sgd": Preset(
        "Chen 2016, arXiv 1604.00981",
        "Every step exchanges gradients, and all wait for all: what the others are measured by.",
        {},
    ),
    "backup-workers": Preset(
        "Chen 2016, arXiv 1604.00981",
        "As sync-sgd, but nobody waits for the slowest, whose gradient is thrown away.",
        {"when": "quorum:{others}"},
    ),
    "ssp": Preset(
        "Ho 2013, NeurIPS",
        "Workers may be up to 3 steps ahead of the slowest.",
        {"when": "ssp:3"},
    ),
    "staleness-aware": Preset(
        "Zhang 2016, arXiv 1511.05950",
        "Nobody waits; an old gradient makes a step that is smaller by its age.",
        {"when": "asp:inverse"},
    ),
    "dc-asgd": Preset(
        "Zheng 2017, arXiv 1609.08326",
        "Nobody waits; an old gradient is corrected for what has changed since.",
        {"when": "asp:compensate"},
    ),
    "hogwild": Preset(
        "Niu 2011, arXiv 1106.5730",
        "All workers of one host update one model in shared memory, without locks.",
        {"via": "shared", "servers": 1},
    ),
    "d-psgd": Preset(
        "Lian 2017, arXiv 1705.09056",
        "Each worker has its own model, and averages it with those of two neighbours after each step.",
        {"via": "gossip:ring"},
    ),
    "sgp": Preset(
        "Assran 2019, arXiv 1811.10792",
        "As d-psgd, but with one other worker at a time, that is 1, 2, 4, ... places away.",
        {"via": "gossip:exponential"},
    ),
    "ad-psgd": Preset(
        "Lian 2018, arXiv 1710.06952",
        "As d-psgd, but with one neighbour at a time, and nobody waits.",
        {"via": "gossip:ring", "when": "asp"},
    ),
    "dgc": Preset(
        "Lin 2018, arXiv 1712.01887",
        "Only the greatest 0.1% of what a worker's own optimizer would change travel, so that momentum is in them; the "
        "rest comes later. Without the warm-up of the paper.",
        {"outer": "sgd:1.0", "codec": "topk:0.1%"},
    ),
    "powersgd": Preset(
        "Vogels 2019, arXiv 1905.13727",
        "Gradients travel as products of thin matrices, with error feedback.",
        {"codec": "powersgd:4"},
    ),
    "signsgd": Preset(
        "Karimireddy 2019, arXiv 1901.09847",
        "What optimizers would change travels as signs and a scale, with error feedback, and is averaged; there is no "
        "vote by majority.",
        {"outer": "sgd:1.0", "codec": "sign"},
    ),
    "local-sgd": Preset(
        "Stich 2019, arXiv 1805.09767",
        "Workers train alone for 8 steps, then take the average of their models.",
        {"every": 8, "outer": "sgd:1.0"},
    ),
    "post-local-sgd": Preset(
        "Lin 2020, arXiv 1808.07217",
        "As sync-sgd for the first half of the run, then as local-sgd with 16 steps.",
        {"every": "1, 16 from 50%", "outer": "sgd:1.0"},
    ),
    "fedavg": Preset(
        "McMahan 2017, arXiv 1602.05629",
        "As local-sgd with longer rounds. Here all workers take part in each, and rounds are counted in steps.",
        {"every": 50, "outer": "sgd:1.0"},
    ),
    "fedadam": Preset(
        "Reddi 2021, arXiv 2003.00295",
        "As fedavg, but Adam steps by how far workers have come.",
        {"every": 50, "outer": "adam:0.01"},
    ),
    "fedbuff": Preset(
        "Nguyen 2022, arXiv 2106.06639",
        "As fedavg, but nobody waits for the slowest, who joins a later round with less weight.",
        {"every": 50, "outer": "sgd:1.0", "when": "quorum:{others},0,inverse"},
    ),
    "slowmo": Preset(
        "Wang 2020, arXiv 1910.00643",
        "Local SGD whose averages have momentum. Here that does not follow the workers' learning rate.",
        {"every": 12, "outer": "sgd:1.0,0.7"},
    ),
    "easgd": Preset(
        "Zhang 2015, arXiv 1412.6651",
        "Workers and a common centre pull at each other. Here workers are drawn to where the centre has come.",
        {"every": 10, "outer": "sgd:0.9", "mix": "{share}"},
    ),
    "diloco": Preset(
        "Douillard 2023, arXiv 2311.08105",
        "Workers train alone for 500 steps; Nesterov momentum steps by how far they have come.",
        {"every": 500, "outer": "nesterov:0.7,0.9"},
    ),
    "streaming-diloco": Preset(
        "Douillard 2025, arXiv 2501.18512",
        "As diloco, in 4 parts at different steps, whose new values are mixed in 5 steps later.",
        {"every": 100, "outer": "nesterov:0.7,0.9", "parts": 4, "delay": 5, "mix": 0.5},
    ),
    "decoupled-diloco": Preset(
        "Douillard 2026, arXiv 2604.21428",
        "As streaming-diloco, but a round waits for others only while that costs nobody time; a late worker joins "
        "a later one with less weight.",
        {
            "every": 100, "outer": "nesterov:0.7,0.9", "parts": 4, "delay": 5, "when": "quorum:1,10,decay",
            "merge": "radial",
        },
    ),
}  # fmt: skip


def settings(name: str, workers: int | str = 2) -> dict[str, Any]:
    """All that makes up the algorithm, with so many workers. Raises JobError for one that is not known.

    >>> settings("backup-workers", 4)["when"]
    'quorum:3'
    """
    if name not in PRESETS:
        raise JobError(f"preset = {name!r}", f"{nearest(name, list(PRESETS))}; `paceline presets` lists them")
    text = str(workers).partition(":")[0]
    count = int(text) if text.isdecimal() and int(text) else 1  # or else the job says what is wrong
    known = {"others": max(1, count - 1), "share": f"{0.9 / count:.3g}"}
    own = PRESETS[name].settings.items()
    return PLAIN | {key: value.format(**known) if isinstance(value, str) else value for key, value in own}


def flags(name: str, workers: int) -> str:
    """What makes up the algorithm, as flags of the command line.

    >>> flags("local-sgd", 4)
    '--every 8 --outer sgd:1.0'
    """
    given = {key: str(value) for key, value in settings(name, workers).items() if value != PLAIN.get(key)}
    return " ".join(f'--{key} "{value}"' if " " in value else f"--{key} {value}" for key, value in given.items()) or "-"
