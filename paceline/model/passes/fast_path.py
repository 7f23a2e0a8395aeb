"""Keep `torch.nn`'s transformer layers off their fused evaluation kernels, which ignore CPU autocast and splits."""

from typing import Any

import torch
from torch import Tensor, nn

from paceline.model.passes.forward_wrapper import ForwardWrapper


def avoid_fast_path(model: nn.Module) -> None:
    """Make encoder layers evaluate through their submodules, as they do in training."""
    for module in model.modules():
        if isinstance(module, nn.TransformerEncoderLayer):
            _Unfused(module)


class _Unfused(ForwardWrapper):
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self.module.training:
            return self.__wrapped__(*args, **kwargs)
        was_enabled = torch.backends.mha.get_fastpath_enabled()
        torch.backends.mha.set_fastpath_enabled(False)
        try:
            if len(args) == 1 and isinstance(args[0], Tensor) and args[0].is_nested:
                return self._run_padded(args[0], kwargs)
            return self.__wrapped__(*args, **kwargs)
        finally:
            if was_enabled:
                torch.backends.mha.set_fastpath_enabled(True)

    def _run_padded(self, nested: Tensor, kwargs: dict[str, Any]) -> Tensor:
        """`nn.TransformerEncoder` has removed the padding. It must get a nested result to pad with zeros as usual."""
        lengths = [len(row) for row in nested.unbind()]
        padded = nested.to_padded_tensor(0.0)
        positions = torch.arange(padded.shape[1], device=padded.device)
        mask = positions >= torch.tensor(lengths, device=padded.device)[:, None]
        output = self.__wrapped__(padded, **kwargs | {"src_key_padding_mask": mask})
        return torch.nested.as_nested_tensor([row[:length] for row, length in zip(output, lengths, strict=True)])
