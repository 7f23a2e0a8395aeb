"""Let a pipeline run TRL's fused loss, which reads the head's weight without calling the head."""

import functools
import types
from typing import Any

from torch import Tensor, nn

TARGETS = ("labels", "shift_labels", "support_ids", "score_ids")


def call_head(model: nn.Module) -> None:
    """Run the part of TRL's forward pass after the backbone as a call of the head, on the stage that holds it.

    Only values per token then leave that stage. A model without TRL's forward pass stays as it is.
    """
    for module in model.modules():
        fused = getattr(vars(module).get("forward"), "__func__", None)
        if fused is not None and fused.__code__.co_name == "_fused_forward":
            _divide(module, fused)


def _divide(model: Any, fused: Any) -> None:
    head = model.get_output_embeddings()
    linear = model.get_output_embeddings().forward

    def score(hidden: Tensor, **targets: Any) -> Any:
        if not targets:
            return linear(hidden)
        output = types.SimpleNamespace(last_hidden_state=hidden)
        stand_in = types.SimpleNamespace(base_model=lambda **_: output, get_output_embeddings=lambda: head)
        scores = fused(stand_in, fused_lm_head=True, **targets)
        # The loss is left out, because a mean over this micro-batch would mix examples.
        return type(scores)(**{name: value for name, value in scores.items() if name != "loss"})

    @functools.wraps(fused)
    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        if not kwargs.get("fused_lm_head") or kwargs.get("output_router_logits"):
            return fused(self, *args, **kwargs)
        targets = {name: value for name in TARGETS if (value := kwargs.pop(name, None)) is not None}
        count = kwargs.pop("num_items_in_batch", None)
        del kwargs["fused_lm_head"]
        kwargs.pop("router_aux_loss_coef", None)
        scores = head(self.base_model(*args, **kwargs | {"use_cache": False}).last_hidden_state, **targets)
        count = scores.label_mask.sum().clamp(min=1) if count is None else count
        return type(scores)(loss=-scores.log_probs.sum() / count, **scores)

    head.forward = score
    model.forward = types.MethodType(forward, model)
