"""Load `large` and `base` with each kind of `device_map`, on a test device that has room only for the second."""

import gc
from unittest import mock

import torch
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, modeling_utils

from paceline.integrations.pretrained import load_large_models_on_host
from paceline.model.waiting_blocks import expecting_split


def places(name, **options):
    """Return the kinds of devices of the model and of its last block."""
    gc.collect()
    model = AutoModelForCausalLM.from_pretrained(name, use_kernels=False, **options)
    return model.device.type, model.model.layers[-1].mlp.up_proj.weight.device.type


if __name__ == "__main__":
    load_large_models_on_host(modeling_utils)
    with expecting_split():
        for device_map in ("auto", "sequential", {"": 0}, 0, "fake", torch.device("fake", 0)):
            assert places("large", device_map=device_map) == ("fake", "cpu"), device_map
        assert places("large") == places("large", device_map="cpu") == ("cpu", "cpu")
        assert places("base", device_map="fake:0") == ("fake", "fake")
        for bits in ("load_in_4bit", "load_in_8bit"):
            quantization = BitsAndBytesConfig(**{bits: True})
            assert places("large", device_map="auto", quantization_config=quantization) == ("fake", "cpu"), bits
        with mock.patch("transformers.integrations.hub_kernels._kernels_kernelize") as kernelize:
            AutoModelForCausalLM.from_pretrained("large", device_map="auto", use_kernels=True)
        assert kernelize.call_args.kwargs["device"] == "fake"
    try:
        places("large", device_map="fake:0")
    except torch.OutOfMemoryError:
        print("without a split, the map is followed")
