"""Check paceline on this host's GPUs, and write one report. `make gpu` runs it.

The exit code is 1 if a result is wrong or a part fails, and 2 if there is no GPU. A missed speed target is only noted.
"""

import argparse
import subprocess
import sys
import traceback
from pathlib import Path
from typing import Any

import torch

import paceline
from benchmarks import devices, report
from benchmarks.harness import Unavailable

ROOT = Path(__file__).parent.parent
CELL_LIMIT_S = 130
JOINED_LIMIT_S = 1800
KEPT_LINES = 2000


def describe_host(device: torch.device) -> str:
    lines = [f"paceline {paceline.__version__} on {report.machine()}"]
    lines.append(f"{torch.accelerator.device_count()} devices of the kind {device.type}")
    if device.type == "cuda":
        nccl = torch.cuda.nccl.version() if torch.distributed.is_nccl_available() else "missing"
        lines.append(f"CUDA {torch.version.cuda}, NCCL {nccl}")
    return "\n".join(f"- {line}" for line in lines)


def compare() -> tuple[bool, str]:
    """Return whether every way has trained as one process does, and the table of what was measured."""
    rows: list[dict[str, Any]] = []
    failure = ""
    try:
        for row in devices.devices():
            print(f"{row['name']}: {row['ratio']}", flush=True)
            rows.append(row)
    except Exception:
        failure = f"\n\n{_quoted(traceback.format_exc())}"
    is_right = all(row["passed"] for row in rows if not row["higher_is_better"])
    return is_right and not failure, report.section("devices", rows, False, "this host") + failure


def run_matrix(cells: int, seed: int) -> tuple[bool, str]:
    """Return whether a sample of the conformance matrix has passed, and pytest's output."""
    return _run_tests(["tests/matrix", f"--cells={cells}", f"--seed={seed}", "-n2"], CELL_LIMIT_S * (cells + 2))


def run_joined_devices() -> tuple[bool, str]:
    """Return whether `join --devices` has trained as one process does, and pytest's output."""
    return _run_tests(["tests/machines/test_joined_devices.py"], JOINED_LIMIT_S)


def _run_tests(options: list[str], limit_s: float) -> tuple[bool, str]:
    command = [sys.executable, "-m", "pytest", *options, "--tb=short", "-rf", "--color=no"]
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=limit_s)
    except subprocess.TimeoutExpired as error:
        return False, _quoted(f"{(error.stdout or b'').decode(errors='replace')}\n{error}")
    return done.returncode == 0, _quoted(done.stdout + done.stderr)


def _quoted(output: str) -> str:
    """Return the end of an output as a block of code, without the user's folders."""
    text = "\n".join(output.splitlines()[-KEPT_LINES:]).replace(f"{ROOT}/", "")
    return f"```\n{text.replace(f'{Path.home()}/', '~/')}\n```"


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cells", type=int, default=120, help="the size of the matrix's sample")
    parser.add_argument("--seed", type=int, default=0, help="chooses the sample")
    parser.add_argument("--out", type=Path, default=Path("gpu-report.md"), help="the report's file")
    parser.add_argument("--probe", action="store_true", help="only look for a GPU")
    arguments = parser.parse_args(argv)
    try:
        device = devices.accelerator()
    except Unavailable as error:
        print(f"make gpu: {error}. To try the check on an imitated device, add DEVICE=fake.", file=sys.stderr)
        return 2
    if arguments.probe:
        return 0
    parts = {
        "Comparison with one process and DDP": compare,
        "Conformance matrix": lambda: run_matrix(arguments.cells, arguments.seed),
    }
    if torch.accelerator.device_count() > 1:
        parts["One join for several devices"] = run_joined_devices
    text, has_passed = f"# paceline GPU report\n\n{describe_host(device)}\n", True
    for title, run in parts.items():
        print(f"{title}...", flush=True)
        arguments.out.write_text(f"{text}\n## {title}: did not finish\n", "utf-8")
        is_right, body = run()
        text += f"\n## {title}: {'passed' if is_right else 'FAILED'}\n\n{body}\n"
        has_passed &= is_right
        if not is_right:
            print(body)
    arguments.out.write_text(text, "utf-8")
    print(f"{'Everything passed' if has_passed else 'Something FAILED'}. The report is {arguments.out}.")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
