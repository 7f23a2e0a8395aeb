"""Functions of PyTorch that mean something else in a worker, for a script that was running before it became one."""

from __future__ import annotations

import sys

from paceline.train import clipping, saving

OURS = (clipping.clip_grad_norm_, clipping.clip_grads_with_norm_, clipping.clip_grad_value_, saving.save)


def take_over_names() -> None:
    """Where a script has said `from torch.nn.utils import clip_grad_norm_`, that name is ours from now on."""
    plain = {id(function.__wrapped__): function for function in OURS}
    for name, module in list(sys.modules.items()):
        if module is None or name.partition(".")[0] in ("torch", "paceline"):
            continue
        for key, value in list(getattr(module, "__dict__", {}).items()):
            if (ours := plain.get(id(value))) is not None:
                setattr(module, key, ours)
