"""The warnings that a cell may print although it equals one process. Any other warning fails the cell."""

import dataclasses

from tests.matrix.refusals import FSDP, PLAIN_WORKERS, SPLITS, WORKERS
from tests.support.said import warnings_in


@dataclasses.dataclass(frozen=True)
class TrueWarning:
    """Under each of `settings`, each of `idioms` may print a warning that contains `says`. "*" means all idioms."""

    idioms: str
    settings: str
    says: str
    reason: str


TRUE_WARNINGS = [
    TrueWarning(
        "MaskGradientRows DecayThroughGradient CentralizeGradients GradientNoise",
        WORKERS,
        "unless the change is linear",
        "Only the script knows that its change commutes with the average.",
    ),
    TrueWarning(
        "GradientHook",
        f"{WORKERS} {FSDP}",
        "unless the change is linear",
        "Only the script knows that its hook commutes with the average.",
    ),
    TrueWarning(
        "KeepGradients",
        f"{WORKERS} {SPLITS}",
        "has not reset it",
        "The result would differ if a worker left or the run resumed.",
    ),
    TrueWarning(
        "ShortLastBatch LastBatchOfOne CountVersionsOfOddStream",
        PLAIN_WORKERS,
        "step falls behind",
        "The script's counter of steps does fall behind, and only the script knows that it does not matter.",
    ),
    TrueWarning(
        "SaveEachEpoch",
        "resume split_resume machines_resume automatic_resume",
        "are not overwritten",
        "A replayed epoch would save the checkpoint's weights under its own name.",
    ),
    TrueWarning(
        "AddParameterGroup",
        "trainer_resume",
        "training phase",
        "The resume repeats the later phase, which costs time.",
    ),
]


def undeclared(setting, idiom, output):
    """Return the warnings in a cell's output that the table does not allow."""
    own = [each for each in TRUE_WARNINGS if setting in each.settings.split() and {idiom, "*"} & {*each.idioms.split()}]
    return [line for line in warnings_in(output) if not any(each.says in line for each in own)]
