"""The figures of single-GPU jobs, and the scenarios in which the benchmark replays them."""

import functools
import math
from typing import NamedTuple

LOOPS = {
    "trainer": "Trainer",
    "own_loss": "Trainer with its own `compute_loss`",
    "accelerate": "an accelerate loop",
    "lightning": "Lightning",
    "plain": "a plain PyTorch loop",
}
"""The programs in the package `loops`, and their descriptions."""
MAX_HOSTS = 8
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
        step_s: The time of a step on the GPU. With 0, a real Llama computes and nothing sleeps.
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

    def divisible_among(self, hosts: int) -> Job:
        """Return the job with as many more passes as DDP needs to give each host an equal part of a step."""
        multiple = hosts // math.gcd(hosts, self.rows)
        passes = math.ceil(self.passes / multiple) * multiple
        if passes == self.passes:
            return self
        return self._replace(passes=passes, step_s=self.step_s * passes / self.passes)

    def part_of_a_rank(self, hosts: int) -> tuple[int, int]:
        """Return the passes and the rows of one rank of DDP, for a job from `divisible_among(hosts)`.

        The ranks divide the passes of a step as far as they can, and then the rows of each pass.
        """
        groups = math.gcd(self.passes, hosts)
        return self.passes // groups, self.rows * groups // hosts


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

# These jobs are not published. Each has a shape that is hard for one part of paceline.

# A step has a pass for each of eight machines, and few gradients, so the overhead for each machine shows.
EIGHT_PASSES = Job(32, 4096, 4_669_440, 448, "float32", 1, 190, 8, 7.0, 0.67)
# A step has only one pass, so the machines must divide its rows.
ONE_PASS = Job(28, 3072, 24_299_520, 392, "float32", 8, 512, 1, 2.0, 0.67)
# All weights of a small model are trained, so summing the gradients takes longer than computing them.
ALL_WEIGHTS = Job(30, 576, 135_000_000, 420, "float32", 8, 512, 2, 3.0, 0.67)


class Link(NamedTuple):
    """The bandwidth and the one-way latency between any two machines. The first one's upload may be slower."""

    bits_per_s: float
    latency_s: float
    upload_bits_per_s: float = 0.0

    def __str__(self) -> str:
        upload = f" down, {self.upload_bits_per_s / 1e6:g} up," if self.upload_bits_per_s else ""
        return f"{self.bits_per_s / 1e6:g} Mbit/s{upload} and {self.latency_s * 1e3:g} ms each way"


LAN = Link(1e9, 0.0005)
INTERNET = Link(100e6, 0.02)
SLOW_INTERNET = Link(20e6, 0.02)
HOME = Link(100e6, 0.02, upload_bits_per_s=10e6)


class Scenario(NamedTuple):
    """A job and a loop on several machines, and the speed that paceline should reach there.

    Attributes:
        job: What is trained.
        steps: The length of a run.
        bucket_mb: DDP's bucket size. `python -m benchmarks.paced NAME --sides ddp --bucket-mb 1 4 25` tries others.
        powersgd_bucket_mb: The same for PowerSGD, which was fastest with the largest of those in every job.
        ddp_target: The least speed of paceline's steps, as a multiple of DDP's.
        plain_target: The same, as a multiple of one process's.
        exact_target: The same, as a multiple of paceline's without `--codec auto`.
        outside_target: The most time that paceline may take outside the steps, as a multiple of DDP's.
        loop: A key of `LOOPS`.
        hosts: The number of machines.
        link: The network between the machines.
        second_speed: The speed of the second machine's GPU, as a multiple of the first one's.
        baseline_steps: A shorter length for one process and DDP, which have no choice to settle on.
        compressed: Whether paceline runs with `--codec auto`.
        has_preset: Whether it runs with `--preset auto`.
        baselines: The keys of `runs.SIDES` that paceline is compared with.
    """

    job: Job
    steps: int
    bucket_mb: int
    ddp_target: float | None = None
    plain_target: float | None = None
    exact_target: float | None = None
    outside_target: float | None = None
    loop: str = "trainer"
    hosts: int = 2
    link: Link = LAN
    second_speed: float = 1.0
    baseline_steps: int | None = None
    compressed: bool = False
    has_preset: bool = False
    baselines: tuple[str, ...] = ("plain", "ddp")
    powersgd_bucket_mb: int = 25

    def on_hosts(self, hosts: int) -> Scenario:
        """Return the scenario on another number of machines. All sides get more passes if DDP needs them."""
        return self._replace(hosts=hosts, job=self.job.divisible_among(hosts))

    def target_against(self, side: str) -> float | None:
        return {"plain": self.plain_target, "exact": self.exact_target}.get(side, self.ddp_target)

    def bucket_mb_of(self, side: str) -> int:
        return self.powersgd_bucket_mb if side == "powersgd" else self.bucket_mb

    @property
    def sides(self) -> list[str]:
        """The keys of `runs.SIDES` that the benchmark compares."""
        return [*self.baselines, "paceline"]

    @property
    def common_steps(self) -> int:
        """The number of steps that all sides take. Their results are compared at the last of these."""
        return self.baseline_steps or self.steps


_exact = functools.partial(Scenario, outside_target=1.4)
_compressed = functools.partial(
    Scenario, link=INTERNET, baseline_steps=3, compressed=True, baselines=("plain", "bf16", "powersgd")
)
_eight_passes = functools.partial(Scenario, EIGHT_PASSES, steps=16, bucket_mb=4, baseline_steps=6)

EXACT_SCENARIOS = {
    "deep": _exact(DEEP, steps=16, bucket_mb=25, ddp_target=0.95),
    "litgpt_8b_lora": _exact(LITGPT, steps=14, bucket_mb=1, ddp_target=0.97),
    "diffusers_flux1_qlora": _exact(FLUX, steps=12, bucket_mb=1, ddp_target=0.97, baseline_steps=6),
    "torchtune_8b_lora": _exact(TORCHTUNE, steps=16, bucket_mb=1, ddp_target=0.9),
    "litgpt_half_speed": _exact(LITGPT, steps=18, bucket_mb=1, ddp_target=1.2, second_speed=0.5, baseline_steps=8),
    "unsloth_8b_alpaca": _exact(UNSLOTH, steps=8, bucket_mb=25, plain_target=1.45, link=INTERNET, baseline_steps=3),
    "peft_3b_lora": _exact(PEFT, steps=60, bucket_mb=1, plain_target=0.95),
}
COMPRESSED_SCENARIOS = {
    "diffusers_flux1_qlora_100mbit": _compressed(FLUX, steps=16, bucket_mb=4, plain_target=1.8),
    "unsloth_8b_alpaca_100mbit": _compressed(UNSLOTH, steps=12, bucket_mb=25, plain_target=1.65),
    "litgpt_8b_lora_100mbit": _compressed(LITGPT, steps=20, bucket_mb=4, plain_target=1.4),
    "diffusers_flux1_qlora_20mbit": _compressed(FLUX, steps=16, bucket_mb=4, plain_target=1.6, link=SLOW_INTERNET),
}
LOOP_SCENARIOS = {
    "litgpt_accelerate": Scenario(LITGPT, steps=14, bucket_mb=1, ddp_target=0.95, loop="accelerate"),
    "litgpt_plain": Scenario(LITGPT, steps=14, bucket_mb=1, ddp_target=0.95, loop="plain"),
    "deep_accelerate": Scenario(DEEP, steps=16, bucket_mb=25, ddp_target=0.9, loop="accelerate"),
    "deep_own_loss": Scenario(DEEP, steps=16, bucket_mb=25, ddp_target=0.95, loop="own_loss"),
    "deep_lightning": Scenario(DEEP, steps=16, bucket_mb=25, ddp_target=0.95, loop="lightning"),
    "four_hosts": _eight_passes(hosts=4, ddp_target=0.95),
    "eight_hosts": _eight_passes(hosts=8, ddp_target=0.95),
    "eight_hosts_100mbit": _eight_passes(hosts=8, plain_target=6, link=INTERNET, compressed=True),
    "one_pass": Scenario(ONE_PASS, steps=12, bucket_mb=4, ddp_target=0.97, outside_target=1.2),
    "all_weights": Scenario(
        ALL_WEIGHTS,
        steps=12,
        bucket_mb=25,
        exact_target=1,
        baseline_steps=4,
        compressed=True,
        baselines=("plain", "ddp", "exact"),
    ),
    # The steps of this job are so short that a second machine cannot speed them up.
    **{f"no_gain_{loop}": Scenario(PEFT, steps=60, bucket_mb=1, plain_target=0.97, loop=loop) for loop in LOOPS},
}
_any_link = functools.partial(
    Scenario, steps=24, bucket_mb=25, link=SLOW_INTERNET, baseline_steps=4, has_preset=True, baselines=("plain",)
)
PRESET_SCENARIOS = {
    "torchtune_20mbit_auto": _any_link(TORCHTUNE, plain_target=1.7),
    "litgpt_20mbit_auto": _any_link(LITGPT, plain_target=1.8),
    "unsloth_20mbit_auto": _any_link(UNSLOTH, steps=12, baseline_steps=3, plain_target=1.8),
    "litgpt_home_auto": _any_link(LITGPT, link=HOME, plain_target=1.75),
    "all_weights_100mbit_auto": _any_link(ALL_WEIGHTS, steps=16, link=INTERNET, plain_target=1.5),
    "litgpt_four_hosts_auto": _any_link(LITGPT, steps=32, hosts=4, plain_target=3.2),
    "litgpt_1gbit_auto": _any_link(LITGPT, steps=14, link=LAN, exact_target=1, baselines=("plain", "exact")),
}
SCENARIOS = EXACT_SCENARIOS | COMPRESSED_SCENARIOS | LOOP_SCENARIOS | PRESET_SCENARIOS
