"""Trace one steady Trainer step on two machines: `python -m benchmarks.step_trace`.

It prints the packages that the script's thread runs in, and the calls from a lower package into a higher one. A call
that passes through PyTorch or Transformers, such as that of a hook, is listed apart.
"""

import collections
import json
import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[1]
TRACED_STEP = 21
"""No audit or comparison of inputs is due in this step."""
LIBRARIES = ("torch", "transformers", "accelerate")


class Call(NamedTuple):
    """A call of one of paceline's functions, and the nearest such function on the stack."""

    callee: str
    caller: str
    is_through_library: bool


def train(folder: Path) -> None:
    """Be the program of each machine, and write its calls into `folder`."""
    import torch
    import transformers

    calls: list[Call] = []

    def record(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and _top_package(frame) == "paceline":
            calls.append(_describe(frame))

    class Tracer(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            sys.setprofile(record if state.global_step == TRACED_STEP - 1 else None)

    torch.manual_seed(0)
    config = transformers.GPT2Config(n_layer=2, n_embd=32, n_head=2, vocab_size=64, n_positions=16)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (400, 16))]
    arguments = transformers.TrainingArguments(
        max_steps=TRACED_STEP + 1, per_device_train_batch_size=2, gradient_accumulation_steps=4, save_strategy="no"
    )
    model = transformers.GPT2LMHeadModel(config)
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Tracer()]).train()
    (folder / f"{os.getpid()}.json").write_text(json.dumps(calls))


def _top_package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _name(frame: FrameType) -> str:
    return f"{frame.f_globals['__name__'].removeprefix('paceline.')}.{frame.f_code.co_qualname}"


def _describe(frame: FrameType) -> Call:
    caller = frame.f_back
    is_through_library = False
    while caller is not None and _top_package(caller) != "paceline":
        is_through_library |= _top_package(caller) in LIBRARIES
        caller = caller.f_back
    return Call(_name(frame), _name(caller or frame), is_through_library)


def _depths() -> dict[str, int]:
    """Return each package's place among the layers that `make lint` enforces, from the top."""
    layers = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"][0]["layers"]
    depths = {name: depth for depth, layer in enumerate(layers) for name in layer.split(" | ")}
    return collections.defaultdict(lambda: len(layers), depths)


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        run = [sys.executable, "-m", "paceline", "run", "--machines", "2", "--turns", "1,1"]
        subprocess.run([*run, "--", sys.executable, __file__, folder], cwd=folder, check=True, timeout=600)
        calls = [Call(*each) for path in Path(folder).glob("*.json") for each in json.loads(path.read_text())]
    packages = collections.Counter(call.callee.partition(".")[0] for call in calls)
    print(f"{len(packages)} packages, with their calls on both machines: {dict(packages.most_common())}")
    depths = _depths()
    upward = {call for call in calls if depths[call.callee.partition(".")[0]] < depths[call.caller.partition(".")[0]]}
    for is_through_library, title in ((False, "direct"), (True, "through a library")):
        found = sorted(call for call in upward if call.is_through_library == is_through_library)
        print(f"{len(found)} upward calls, {title}:")
        for call in found:
            print(f"  {call.caller} -> {call.callee}")


if __name__ == "__main__":
    if sys.argv[1:]:
        train(Path(sys.argv[1]))
    else:
        main()
