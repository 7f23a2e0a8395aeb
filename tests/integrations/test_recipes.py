"""The usual recipe, QLoRA with real bitsandbytes, gives one process's adapter in every way of using two machines."""

import dataclasses
import functools
import json
import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from safetensors.torch import load_file

import paceline
from paceline.store.export import export
from tests.integrations import recipes
from tests.integrations.recipes import Recipe
from tests.support.models import difference
from tests.support.raw_events import stream

WAYS: dict[str, dict[str, Any]] = {
    "chosen": {},
    "turns": {"turns": [1, 1]},
    "shares": {"shares": [1, 1]},
    "pipeline": {"pipeline": 2},
    "alone": {"tour": "alone"},
    "tour": {"tour": "shares, pipeline, alone"},
}
RECIPES = {
    "sft": Recipe(optimizer="adamw_bnb_8bit"),
    "sft packed bf16": Recipe(rows=1, packing=True, bf16=True, prepares_for_kbit=True, checkpointing="reentrant"),
    "trainer int8": Recipe("trainer", quantization="int8", prepares_for_kbit=True, epochs=2),
    "plain": Recipe("plain", quantization="nf4", checkpointing="reentrant", epochs=2),
}
CASES = [
    *(("sft", way) for way in WAYS if way != "tour"),
    ("sft packed bf16", "pipeline"),
    ("trainer int8", "turns"),
    ("trainer int8", "tour"),
    ("plain", "tour"),
]
WITH_DROPOUT = Recipe(optimizer="adamw_torch", dropout=0.2, bf16=True, prepares_for_kbit=True)


def adapter(folder: Path) -> dict[str, Any]:
    return load_file(folder / "adapter_model.safetensors")


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    recipes.save_base(folder := tmp_path_factory.mktemp("base"))
    return folder


@functools.cache
def in_one_process(base: Path, name: str) -> tuple[dict[str, Any], list[float], int, int]:
    with mock.patch.dict(os.environ), recipes.counting_products() as products:
        model, losses = recipes.fine_tune(RECIPES[name], base, base / name)
    return adapter(base / name), losses, recipes.quantized_bytes(model), len(products)


def launch(base: Path, folder: Path, recipe: Recipe, way: str, kill_at: int = 0, **settings: Any) -> Path:
    settings |= WAYS[way]
    args = {"base": str(base), "folder": str(folder), "recipe": dataclasses.asdict(recipe), "kill_at": kill_at}
    args |= {"tour": settings.pop("tour")} if "tour" in settings else {}
    settings |= {"machines": 2, "threads": 1, "runs": str(folder), "progress": False}
    return paceline.launch(recipes.train, args=args, **settings).folder


@pytest.mark.parametrize(("name", "way"), CASES)
def test_a_recipe_equals_one_process(base: Path, name: str, way: str, tmp_path: Path) -> None:
    weights, losses, quantized_bytes, products = in_one_process(base, name)
    run, tolerance = launch(base, tmp_path, RECIPES[name], way), 6e-3 if RECIPES[name].bf16 else 1e-5
    results = [json.loads(path.read_text()) for path in tmp_path.glob("result-*.json")]
    assert results
    for result in results:
        assert result["losses"] == pytest.approx(losses, rel=tolerance)
    assert difference(adapter(tmp_path / "adapter"), weights) < tolerance
    export(run, tmp_path / "exported")
    assert difference(adapter(tmp_path / "exported"), adapter(tmp_path / "adapter")) == 0
    if way == "pipeline":
        assert [result["quantized_bytes"] for result in results] == [quantized_bytes / 2] * 2
    if way == "turns":
        assert sum(result["products"] for result in results) < 1.2 * products  # A first pass may be repeated.
    if way == "tour":
        ways = [
            each["way"] for each in stream(run / "events" / "worker-0.jsonl", "arrangement") if "choosing_s" in each
        ]
        assert [("rows" in each, "pipeline" in each) for each in ways] == [(True, False), (False, True), (False, False)]


@pytest.mark.parametrize("way", [way for way in WAYS if way not in ("chosen", "tour")])
def test_a_killed_run_with_dropout_ends_with_the_same_bits(base: Path, way: str, tmp_path: Path) -> None:
    """The uninterrupted run keeps its activations, so a recomputed block must also draw the same masks again."""
    launch(base, tmp_path / "whole", dataclasses.replace(WITH_DROPOUT, checkpointing=""), way)
    launch(base, tmp_path / "killed", WITH_DROPOUT, way, kill_at=2, save_every=1, on_failure="restart")
    assert (tmp_path / "killed" / "killed").exists()
    assert difference(*(adapter(tmp_path / name / "adapter") for name in ("killed", "whole"))) == 0
