"""The recipes. Each is a train function that returns its trained models, and its docstring is its row in the manual.

They differ from real scripts only where a comparison needs it: the models are tiny, nothing is shuffled or dropped out,
and Adam has a large `eps`, because the default magnifies the rounding noise of gradients that should be 0.
"""

import os
import sys
from pathlib import Path

import torch

os.environ["HF_HUB_OFFLINE"] = os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
# Without pyarrow's background thread, workers can be forked with the libraries already imported.
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"

# `make corpus` installs libraries here. transformers would import them in all other tests if it could find them.
sys.path.append(str(Path(sys.prefix, "corpus")))

# timm imports torchvision. PyPI's build cannot load its operators into a CPU build of PyTorch, and its import then
# fails on these two names. No recipe calls them.
if torch.__version__.endswith("+cpu") and "torchvision" not in sys.modules:
    for name in ("nms", "qnms"):
        torch.library.define(f"torchvision::{name}", "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")
