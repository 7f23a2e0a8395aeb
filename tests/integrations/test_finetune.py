"""Run examples/finetune.py on the pretrained distilgpt2, which is downloaded (350 MB) unless it is cached."""

import json
from pathlib import Path
from unittest import mock

from transformers import AutoTokenizer

import paceline
from examples import finetune


def test_the_adapter_learns_and_the_base_is_not_sent(tmp_path: Path) -> None:
    with mock.patch("huggingface_hub.constants.HF_HUB_OFFLINE", False):  # Fill the cache for the offline workers.
        AutoTokenizer.from_pretrained(finetune.MODEL)
        finetune.build()
    args = {"steps": 3, "batch": 1, "length": 32, "held_out": 2}
    run = paceline.launch(finetune.train, workers=2, preset="auto", link="tcp", args=args, runs=str(tmp_path))
    files = [run.folder / "events" / f"worker-{rank}.jsonl" for rank in range(2)]
    workers = [[json.loads(line) for line in file.read_text().splitlines()] for file in files]
    before, after = (event["values"]["held_out"] for event in workers[0] if "held_out" in event.get("values", ()))
    assert after < before
    # The first step's counters include the traffic of prepare().
    first_steps = [next(event for event in events if event["kind"] == "step") for events in workers]
    assert 0 < sum(step["bytes_out"] for step in first_steps) < 5e6
    assert sum(step["bytes_in"] for step in first_steps) < 5e6
