"""Coverage-guided fuzzing of the federated server with atheris. Run it as `python -m tests.fuzz.target`.

The corpus and the findings stay in `build/fuzz/`. The first byte of an input selects a check, which takes the rest.
"""

import argparse
import contextlib
import gc
import hashlib
import io
import logging
import math
import os
import random
import resource
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

import atheris
import torch

with atheris.instrument_imports(include=["paceline"]), contextlib.redirect_stderr(io.StringIO()):
    from tests.fuzz import parsers, rounds
    from tests.fuzz.inputs import INPUT_BYTES

Check = Callable[[bytes], None]

FOLDER = Path("build/fuzz")
HANG_S = 60
TIME_SHARES = {"check_study": 0.35, "check_replay": 0.4, "check_join": 0.05}
"""The slow checks skip inputs beyond these shares of the time. Otherwise the parsers would hardly run."""


class Campaign:
    """Runs inputs. It goes on after a failure, and keeps the first input that fails at each line."""

    def __init__(self, checks: list[Check]) -> None:
        self.checks = checks
        self.executions: Counter[str] = Counter()
        self.spent_s: dict[str, float] = defaultdict(float)
        self.findings: dict[tuple[str, int | None], Path] = {}

    def run(self, data: bytes, elapsed_s: float = math.inf) -> None:
        check = self.checks[int.from_bytes(data[:1]) % len(self.checks)]
        name, began_s = check.__name__, time.monotonic()
        if self.spent_s[name] > TIME_SHARES.get(name, 1) * elapsed_s:
            return
        try:
            check(data[1:])
        except Exception as error:
            last = traceback.extract_tb(error.__traceback__)[-1]
            if (last.filename, last.lineno) not in self.findings:
                self.findings[last.filename, last.lineno] = store(data, FOLDER / "findings")
                traceback.print_exc()
        self.executions[name] += 1
        self.spent_s[name] += time.monotonic() - began_s

    def report(self) -> int:
        """Print the result, and return the exit code."""
        for name, count in self.executions.most_common():
            print(f"{count:>12,} executions of {name}")
        print(f"{len(self.findings)} findings", *self.findings.values(), sep="\n  ", flush=True)
        return int(bool(self.findings))


def seeds(checks: list[Check]) -> Iterator[bytes]:
    """Yield the answers of real sites for `check_unpack`, and inputs that change valid messages for all checks."""
    rng = random.Random(0)
    for number, name in enumerate(rounds.STUDIES):
        for answer in rounds.valid_answers(name).values():
            yield bytes([checks.index(parsers.check_unpack), 0]) + parsers.pack(answer)
        for check in [rounds.check_study] * 2 + [rounds.check_replay] * 8:
            yield bytes([checks.index(check), number]) + rng.randbytes(INPUT_BYTES)
    for number in range(len(checks)):
        yield from (bytes([number]) + rng.randbytes(INPUT_BYTES) for _ in range(32))


def store(data: bytes, folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    (path := folder / hashlib.sha1(data).hexdigest()).write_bytes(data)
    return path


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=900, help="how long to fuzz")
    parser.add_argument("--memory-mb", type=int, default=2048, help="the most memory that the process may allocate")
    parser.add_argument("replay", type=Path, nargs="*", help="run these inputs once instead")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_DATA, (options.memory_mb << 20,) * 2)
    torch.set_num_threads(1)
    logging.disable()
    with contextlib.ExitStack() as resources:
        runs = Path(resources.enter_context(tempfile.TemporaryDirectory()))
        server = resources.enter_context(parsers.WaitingServer.start(runs))
        campaign = Campaign([*parsers.CHECKS, server.check_join, rounds.check_study, rounds.check_replay])
        for path in options.replay:
            campaign.run(path.read_bytes())
        if options.replay:
            return campaign.report()
        for seed in seeds(campaign.checks):
            store(seed, FOLDER / "corpus")
        gc.freeze()
        began_s, corpus_size = time.monotonic(), len(os.listdir(FOLDER / "corpus"))

        def run_until_the_end(data: bytes) -> None:
            elapsed_s = time.monotonic() - began_s
            campaign.run(data, elapsed_s if campaign.executions.total() > corpus_size else math.inf)
            if elapsed_s > options.seconds:  # libFuzzer's own time limit would exit without a report or a cleanup.
                resources.close()
                os._exit(campaign.report())

        limits = [f"-rss_limit_mb={options.memory_mb}", f"-timeout={HANG_S}", "-max_len=2048"]
        flags = [*limits, "-entropic_scale_per_exec_time=1", f"-artifact_prefix={FOLDER}/"]
        atheris.Setup([sys.argv[0], *flags, str(FOLDER / "corpus")], run_until_the_end)
        return atheris.Fuzz()


if __name__ == "__main__":
    sys.exit(main())
