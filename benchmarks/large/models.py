"""The sizes of the benchmark's models and batches. This module loads without the optional libraries."""

import json
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors.torch import save_file

SAVED_STEPS, STEPS, ROWS, TOKENS = 3, 4, 2, 8
SHARD_BYTES = 10**9


class Llama(NamedTuple):
    layers: int
    width: int
    inner_width: int
    vocabulary: int = 32_000

    def generate(self, folder: Path) -> None:
        """Write random weights in bfloat16 as sharded safetensors."""
        from transformers import LlamaConfig, LlamaForCausalLM

        config = LlamaConfig(
            num_hidden_layers=self.layers,
            hidden_size=self.width,
            intermediate_size=self.inner_width,
            vocab_size=self.vocabulary,
            num_attention_heads=self.width // 64,
            num_key_value_heads=self.width // 256,
        )
        config.save_pretrained(folder)
        with torch.device("meta"):
            forms = LlamaForCausalLM(config).bfloat16().state_dict()
        files, nbytes, count = {}, 0, sum(each.nbytes for each in forms.values()) // SHARD_BYTES + 1
        for name, form in forms.items():
            nbytes += form.nbytes
            files[name] = f"model-{nbytes // SHARD_BYTES + 1:05}-of-{count:05}.safetensors"
        torch.manual_seed(0)
        for file in dict.fromkeys(files.values()):
            own = {name: forms[name].shape for name in forms if files[name] == file}
            tensors = {
                name: torch.normal(float(len(shape) == 1), 0.02, shape).bfloat16() for name, shape in own.items()
            }
            save_file(tensors, folder / file, {"format": "pt"})
        (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
