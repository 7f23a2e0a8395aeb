"""Turn the MODEL argument of the planning commands into a description."""

import os
from pathlib import Path

from paceline.costs.units import Count
from paceline.errors import JobError
from paceline.plan.models.description import Description, transformer
from paceline.plan.models.from_config import from_config
from paceline.plan.models.transformer import Transformer


def describe(model: str, sequence: int | None = None) -> Description:
    """Describe a model without running it.

    Args:
        model: A Hugging Face `config.json` or its folder, a function `script.py:build` that returns a module and a
            batch, or five numbers `layers,hidden,heads,sequence,vocabulary`.
        sequence: Tokens per example, to override the length in a config or in the five numbers.

    Returns:
        The model's parameters, FLOPs and activations by layer.

    Raises:
        JobError: The model is invalid or unsupported.
        ScriptError, TrainError: The script cannot be loaded, or raises.
    """
    if sequence is not None and sequence < 1:
        raise JobError(f"sequence = {sequence}", "give 1 token or more")
    if os.path.isdir(model):
        return from_config(Path(model, "config.json"), sequence)
    if model.lower().endswith(".json"):
        return from_config(Path(model), sequence)
    numbers = model.split(",")
    if len(numbers) == 5:
        layers, hidden, heads, length, vocabulary = (int(Count(number)) for number in numbers)
        length = sequence or length
        shape = Transformer(layers, hidden, heads, length, vocabulary, positions=length)
        return transformer(shape, f"GPT of {layers} layers")
    if ":" in model:
        if sequence is not None:
            raise JobError(f"sequence = {sequence} for {model}", "omit it, because the script builds the batch")
        from paceline.plan.models.from_module import from_script

        return from_script(model)
    raise JobError(
        f"no model {model!r}",
        "give a config.json, script.py:build, or layers,hidden,heads,sequence,vocabulary",
    )
