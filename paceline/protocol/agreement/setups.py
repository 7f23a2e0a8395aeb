"""Compare the data, code, arguments and library versions of two processes that are about to train together."""

from collections.abc import Iterator, Mapping

from paceline.errors import ACCEPT_FIX, DataError, ScriptError
from paceline.protocol import messages as m
from paceline.protocol.agreement import data_samples
from paceline.protocol.agreement.mismatch import Difference
from paceline.utils.phrases import first_few

MAX_NAMED = 5

SAME_DATA = (
    "sort file listings and sets, and seed random splits alike. Pass shard=False if each worker has its own data"
)
UNLESS_AUGMENTED = (
    "unless that is augmentation, sort file listings and seed random splits alike, or pass shard=False to prepare()"
)
HASH_SEED = "try PYTHONHASHSEED=0, "
OTHER_VERSIONS = "library versions differ"


def differences(ours: m.Setup, theirs: m.Setup, ranks: tuple[int, int], role: str = "worker") -> list[Difference]:
    """Return how `theirs`, the setup of `ranks[1]`, differs from that of `ranks[0]`. The data comes first.

    Other data, code or arguments are fatal for machines, which the script sees as one process. So is other data for
    workers whose data must not differ.
    """
    if theirs.is_alone:
        return []
    first, second = (f"{role} {rank}" for rank in ranks)
    found = []
    if (data := _data_difference(ours.data, theirs.data)) is not None:
        place, is_certain = data
        what = f"{second}'s training data {'differs' if is_certain else 'may differ'} from {first}'s: {place}"
        must_agree = role == "machine" or (role == "worker" and not (ours.may_differ or theirs.may_differ))
        hint = "" if ours.string_hash == theirs.string_hash else HASH_SEED
        fix = hint + (SAME_DATA if must_agree else UNLESS_AUGMENTED)
        found.append(Difference(DataError(what, fix), ranks, is_certain and must_agree))
    for subject, places, fix in _code_differences(ours, theirs):
        # Machines compare the outcome of a pass, which shows whether the libraries' versions matter.
        if places and not (role == "machine" and subject == OTHER_VERSIONS):
            what = f"{second}'s {subject} from {first}'s: {first_few(places, MAX_NAMED)}"
            found.append(Difference(ScriptError(what, fix), ranks, is_fatal=role == "machine"))
    return found


def check_resumed_code(setup: m.Setup, resumed: Mapping[str, str]) -> None:
    """Raise ScriptError if a source file differs from the one that has trained the `resumed` checkpoint."""
    if setup.accepts_changes:
        return
    if edited := [file for file, digest in dict(setup.files.values()).items() if resumed.get(file, digest) != digest]:
        what = f"{first_few(edited, MAX_NAMED)} changed since the checkpoint was saved"
        raise ScriptError(what, f"restore the earlier text. {ACCEPT_FIX}")


def _data_difference(ours: m.DataSample | None, theirs: m.DataSample | None) -> tuple[str, bool] | None:
    if ours is None or theirs is None:
        return None
    if ours.length != theirs.length:
        return f"it has {theirs.length} items, not {ours.length}", True
    found = max(data_samples.differences(ours, theirs), key=lambda each: each[1], default=None)
    return found and (f"see {found[0]}", found[1])


def _code_differences(ours: m.Setup, theirs: m.Setup) -> Iterator[tuple[str, list[str], str]]:
    files = [file for name, (file, digest) in theirs.files.items() if ours.files.get(name, ("", digest))[1] != digest]
    yield "code differs", list(dict.fromkeys(files)), "copy the same files to every machine"
    if ours.arguments is not None and theirs.arguments is not None and ours.arguments != theirs.arguments:
        shown = f"{' '.join(theirs.arguments)!r}, not {' '.join(ours.arguments)!r}"
        yield "arguments differ", [shown], "start the script with the same arguments everywhere"
    versions = [
        f"{name} {version} (not {ours.versions[name]})"
        for name, version in theirs.versions.items()
        if ours.versions.get(name, version) != version
    ]
    yield OTHER_VERSIONS, versions, "install the same versions on every machine"
