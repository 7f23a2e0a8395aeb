"""The figures of published single-GPU jobs, and the scenarios in which the benchmark replays them."""

import functools
from typing import NamedTuple

LEAST_LAYER_S = 0.0035
"""The time that a host needs to launch one layer's kernels, forward and backward. Fewer rows do not shorten it: litgpt
reports 97, 99 and 102 ms for passes of phi-1.5 over 1, 2 and 4 rows on an A100."""
POWERSGD_RANK = 1
"""PyTorch's default, which sends the fewest bytes."""
POWERSGD_EXACT_STEPS = 2
"""PyTorch lets PowerSGD start no earlier than after this many uncompressed steps."""
POWERSGD_WARMUP_STEPS = 3
"""Its first compressed steps are slower than the later ones."""


class Job(NamedTuple):
    """The shape and the pace of a job on one GPU.

    Attributes:
        layers: The number of transformer layers.
        width: The number of bfloat16 activations for each token between two layers.
        parameters: The number of trained values.
        tensors: The number of trained tensors.
        dtype: The dtype of the trained tensors and their gradients.
        rows: The batch size of a pass.
        tokens: The length of a row.
        passes: The number of passes whose gradients a step accumulates.
        step_s: The published time of a step. With 0, a real Llama computes and nothing sleeps.
        backward_share: The backward part of a pass's time. Gradient checkpointing raises it.
    """

    layers: int
    width: int
    parameters: int
    tensors: int
    dtype: str
    rows: int
    tokens: int
    passes: int
    step_s: float = 0.0
    backward_share: float = 0.5

    def pass_s(self, rows: int) -> float:
        """Return the time of a forward and a backward pass over this many rows."""
        published_s = self.step_s / self.passes
        least_s = min(published_s, self.layers * LEAST_LAYER_S)
        return max(least_s, published_s * rows / self.rows)


# The step times are derived from the sources' run times or throughputs. The backward shares, the 190 tokens of an
# Alpaca row, and the dtypes of the FLUX and Unsloth jobs are estimates.

# This Llama is so narrow that Python takes all of its time, as when a GPU waits for its host.
DEEP = Job(32, 16, 17_408, 448, "float32", 1, 8, 8)
# Llama-3.1-8B on an A10G: Lightning-AI/litgpt at 26857050, config_hub/finetune/README.md
LITGPT = Job(32, 4096, 13_631_488, 64, "bfloat16", 1, 190, 8, 1.688, 0.5)
# FLUX.1-dev on an RTX 4090: huggingface/blog at 2ece681f, flux-qlora.md
FLUX = Job(57, 3072, 4_669_440, 380, "float32", 1, 1613, 4, 3.514, 0.67)
# Llama-3.1-8B on an RTX 4090: pytorch/torchtune at bd2a0fc7c, README.md
TORCHTUNE = Job(32, 4096, 19_660_800, 384, "bfloat16", 2, 2048, 1, 1.329, 0.67)
# Llama-3.1-8B on a T4: unslothai/notebooks at bdda2efc, original_template/Llama3.1_(8B)-Alpaca.ipynb
UNSLOTH = Job(32, 4096, 41_943_040, 448, "float32", 2, 190, 4, 7.593, 0.67)
# Llama-3.2-3B on an L40S: huggingface/peft at 5d602fdbf,
# method_comparison/MetaMathQA/results/lora--llama-3.2-3B-rank32.json
PEFT = Job(28, 3072, 9_175_040, 112, "float32", 4, 210, 1, 0.117, 0.5)


class Link(NamedTuple):
    """The bandwidth and the one-way latency between the two machines."""

    bits_per_s: float
    latency_s: float

    def __str__(self) -> str:
        return f"{self.bits_per_s / 1e6:g} Mbit/s and {self.latency_s * 1e3:g} ms each way"


LAN = Link(1e9, 0.0005)
INTERNET = Link(100e6, 0.02)
SLOW_INTERNET = Link(20e6, 0.02)


class Scenario(NamedTuple):
    """A job on two machines, and the speed that paceline should reach there.

    Attributes:
        job: What is trained.
        steps: The length of a run.
        bucket_mb: DDP's bucket size. `python -m benchmarks.paced NAME --sides ddp --bucket-mb 1 4 25` tries others.
        powersgd_bucket_mb: The same for PowerSGD, which was fastest with the largest of those in every job.
        ddp_target: The least speed of paceline's steps, as a multiple of DDP's.
        plain_target: The same, as a multiple of one process's.
        link: The network between the machines.
        second_speed: The speed of the second machine's GPU, as a multiple of the first one's.
        baseline_steps: A shorter length for one process and DDP, which have no choice to settle on.
        compressed: Whether paceline runs with `--codec auto`, and DDP with each of its compressing hooks.
    """

    job: Job
    steps: int
    bucket_mb: int
    ddp_target: float | None = None
    plain_target: float | None = None
    link: Link = LAN
    second_speed: float = 1.0
    baseline_steps: int | None = None
    compressed: bool = False
    powersgd_bucket_mb: int = 25

    def bucket_mb_of(self, side: str) -> int:
        return self.powersgd_bucket_mb if side == "powersgd" else self.bucket_mb

    @property
    def sides(self) -> list[str]:
        """The keys of `runs.SIDES` that the benchmark compares."""
        return ["plain", "bf16", "powersgd", "paceline"] if self.compressed else ["plain", "ddp", "paceline"]

    @property
    def common_steps(self) -> int:
        """The number of steps that all sides take. Their results are compared at the last of these."""
        return self.baseline_steps or self.steps


_compressed = functools.partial(Scenario, link=INTERNET, baseline_steps=3, compressed=True)

SCENARIOS = {
    "deep": Scenario(DEEP, steps=16, bucket_mb=25, ddp_target=0.95),
    "litgpt_8b_lora": Scenario(LITGPT, steps=14, bucket_mb=1, ddp_target=0.97),
    "diffusers_flux1_qlora": Scenario(FLUX, steps=12, bucket_mb=1, ddp_target=0.97, baseline_steps=6),
    "torchtune_8b_lora": Scenario(TORCHTUNE, steps=16, bucket_mb=1, ddp_target=0.9),
    "litgpt_half_speed": Scenario(LITGPT, steps=18, bucket_mb=1, ddp_target=1.2, second_speed=0.5, baseline_steps=8),
    "unsloth_8b_alpaca": Scenario(UNSLOTH, steps=8, bucket_mb=25, plain_target=1.45, link=INTERNET, baseline_steps=3),
    "peft_3b_lora": Scenario(PEFT, steps=60, bucket_mb=1, plain_target=0.95),
    "diffusers_flux1_qlora_100mbit": _compressed(FLUX, steps=16, bucket_mb=4, plain_target=1.8),
    "unsloth_8b_alpaca_100mbit": _compressed(UNSLOTH, steps=12, bucket_mb=25, plain_target=1.65),
    "litgpt_8b_lora_100mbit": _compressed(LITGPT, steps=20, bucket_mb=4, plain_target=1.4),
    "diffusers_flux1_qlora_20mbit": _compressed(FLUX, steps=16, bucket_mb=4, plain_target=1.6, link=SLOW_INTERNET),
}
