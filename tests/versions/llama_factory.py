"""`make llamafactory`: LoRA on SmolLM2-135M with an unmodified LLaMA-Factory must give one process's losses."""

import json
import math
import sys
import tempfile
from pathlib import Path

from tests.support.terminals import execute

MODEL, STEPS = "HuggingFaceTB/SmolLM2-135M-Instruct", 4
CONFIG = {
    "model_name_or_path": "base",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "lora_target": "all",
    "dataset": "sums",
    "template": "default",
    "per_device_train_batch_size": 1,
    "max_steps": STEPS,
    "learning_rate": 0.001,
    "logging_steps": 1,
    "report_to": "none",
    "use_cpu": True,
}
RUNS = {
    "plain": ("", 4),
    "machines": ("paceline run --machines 2 --", 4),
    "workers": ("paceline run --workers 2 --", 2),
}
"""The start of each command, and the passes in a step that give all the same global batch."""


def losses(folder: Path, name: str) -> list[float]:
    start, passes = RUNS[name]
    settings = CONFIG | {"output_dir": name, "gradient_accumulation_steps": passes}
    (folder / f"{name}.yaml").write_text(json.dumps(settings))
    execute(folder, f"{start} llamafactory-cli train {name}.yaml")
    assert (folder / name / "adapter_model.safetensors").exists()
    logs = map(json.loads, (folder / name / "trainer_log.jsonl").read_text().splitlines())
    return [each["loss"] for each in logs if "loss" in each]


def main(folder: Path) -> int:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    # LLaMA-Factory computes in the files' dtype. bfloat16 magnifies the rounding of a sum in another order.
    AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32").save_pretrained(folder / "base")
    AutoTokenizer.from_pretrained(MODEL).save_pretrained(folder / "base")
    rows = [{"instruction": f"Count to {n}.", "input": "", "output": str([*range(1, n + 1)])} for n in range(2, 18)]
    (folder / "data").mkdir()
    (folder / "data/sums.json").write_text(json.dumps(rows))
    (folder / "data/dataset_info.json").write_text(json.dumps({"sums": {"file_name": "sums.json"}}))
    found = {name: losses(folder, name) for name in RUNS}
    for name, values in found.items():
        print(f"{name:9}", *(f"{each:.6f}" for each in values))
    pairs = [pair for values in found.values() for pair in zip(values, found["plain"], strict=True)]
    return int(len(found["plain"]) != STEPS or not all(math.isclose(*pair, abs_tol=1e-4) for pair in pairs))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        sys.exit(main(Path(scratch)))
