"""Run `examples/trainer.py` in one process and on two emulated machines, and compare them. Each has one thread.

python -m examples.two_machines [--steps N]
"""

import json
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

from safetensors.numpy import load_file

SCRIPT = os.path.relpath(Path(__file__).with_name("trainer.py"))
STARTS = {"one process": [], "two machines": ["paceline", "run", "--machines", "2", "--network", "100mbit 20ms", "--"]}


def main() -> None:
    lines, adapters = [], []
    for name, start in STARTS.items():
        output = Path("runs", name.replace(" ", "-"))
        words = [*start, "python", SCRIPT, "--output", str(output), *sys.argv[1:]]
        print(f"\n$ {shlex.join(words)}", flush=True)
        command = [sys.executable, "-m", *words] if start else [sys.executable, *words[1:]]
        began_s = time.monotonic()
        subprocess.run(command, env=os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}, check=True)
        whole_s, metrics = time.monotonic() - began_s, json.loads((output / "train_results.json").read_text())
        lines.append(f"{name:14}{metrics['train_loss']:10.5f}{metrics['train_runtime']:9.0f} s{whole_s:14.0f} s")
        adapters.append(load_file(output / "adapter_model.safetensors"))
    difference = max(abs(adapters[0][name] - adapters[1][name]).max() for name in adapters[0])
    print(f"\n{'':14}{'mean loss':>10}{'training':>11}{'whole command':>16}", *lines, sep="\n")
    print(f"The adapters differ by at most {difference:.0e}. Starting takes a fixed time, so longer jobs gain more.")


if __name__ == "__main__":
    main()
