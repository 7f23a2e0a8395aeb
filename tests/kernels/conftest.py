"""Run Triton kernels on the CPU, in Triton's interpreter. `make kernels` installs the libraries."""

import os
import sys
from pathlib import Path

os.environ["TRITON_INTERPRET"] = "1"
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # The machines are forks.
sys.path.append(str(Path(sys.prefix, "kernels")))
