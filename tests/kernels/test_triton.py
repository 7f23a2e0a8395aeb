"""With TRL's and Liger's own kernels, two machines give the weights of one process."""

import functools
import tempfile
from dataclasses import dataclass
from types import MethodType, SimpleNamespace

import datasets
import pytest
import torch
import triton.language as tl
from liger_kernel.chunked_loss import LigerFusedLinearORPOLoss
from liger_kernel.ops import rms_norm
from liger_kernel.transformers import LigerCrossEntropyLoss, LigerFusedLinearCrossEntropyLoss, LigerRMSNorm
from liger_kernel.transformers.model.llama import lce_forward
from liger_kernel.transformers.rope import liger_rotary_pos_emb
from transformers import LlamaConfig, LlamaForCausalLM
from transformers.models.llama import modeling_llama
from triton.runtime.interpreter import GridExecutor
from trl import SFTConfig, SFTTrainer
from trl.kernels import chunked_logprob
from trl.trainer import utils as trl_utils

from tests.generated import machines as generated
from tests.integrations.test_trainer_scripts import SETTINGS, base, tokenizer
from tests.machines.custom_kernels import assert_shared_and_equal

WORDS = 16

launched = set()
"""The modules whose kernels this process has run."""


@pytest.fixture(scope="module")
def machines():
    launch = GridExecutor.__call__

    def record(executor, *args, **kwargs):
        launched.add(executor.fn.__module__.rpartition(".")[2])
        return launch(executor, *args, **kwargs)

    torch.set_num_threads(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(GridExecutor, "__call__", record)
        patch.setattr(generated, "MAX_CPU_S", 200)
        for module in (chunked_logprob, trl_utils):  # TRL would use its kernels only on a GPU.
            patch.setattr(module, "_use_triton", lambda _: True)
        # The interpreter has no libdevice.
        patch.setattr(chunked_logprob, "libdevice", SimpleNamespace(expm1=lambda x: tl.exp(x) - 1))
        patch.setattr(rms_norm, "rsqrt", lambda x: 1 / tl.sqrt(x))
        with generated.Machines(timeout_s=60) as started:
            yield started


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 1}
    return LlamaForCausalLM(LlamaConfig(vocab_size=WORDS, tie_word_embeddings=True, use_cache=False, **sizes))


def batches():
    return torch.randint(2, WORDS, (2, 2, 4, 2), generator=torch.Generator().manual_seed(0))


def fit(model, worker, find_loss):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if worker:
        model, optimizer = worker.prepare(model, optimizer)
    for step in batches():
        for ids in step:
            find_loss(ids).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def trl_loss(worker):
    data = datasets.Dataset.from_dict({"input_ids": batches().flatten(0, 2).tolist()})
    settings = SETTINGS | {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "learning_rate": 0.05}
    with tempfile.TemporaryDirectory() as folder:
        args = SFTConfig(folder, num_train_epochs=1, bf16=False, **settings)
        trainer = base(SFTTrainer, worker)(llama(), args, train_dataset=data, processing_class=tokenizer())
        trainer.train()
    assert worker or "chunked_logprob" in launched
    return trainer.model


def liger_layers(worker):
    """The last norm lies between the blocks and the tied head. The loss overwrites the logits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(modeling_llama, "LlamaRMSNorm", LigerRMSNorm)
        patch.setattr(modeling_llama, "apply_rotary_pos_emb", liger_rotary_pos_emb)
        model = llama()
        fit(model, worker, lambda ids: LigerCrossEntropyLoss()(model(ids).logits.flatten(0, 1), ids.flatten() - 1))
    assert {"rms_norm", "rope", "cross_entropy"} <= launched
    return model


def liger_losses(worker):
    """Both take the head's weight in the loop. The preference loss uses `torch.func`."""
    model = llama()

    def find_loss(ids):
        hidden = model.model(ids).last_hidden_state
        preference, _ = LigerFusedLinearORPOLoss(compiled=False)(model.lm_head.weight, hidden, ids - 1)
        return preference + LigerFusedLinearCrossEntropyLoss()(
            model.lm_head.weight, hidden.flatten(0, 1), ids.flatten()
        )

    fit(model, worker, find_loss)
    assert "cross_entropy" in launched
    return model


def liger_model_loss(worker):
    """Liger's forward pass reads the head's weight, and does not call the head."""
    model = llama()
    model.forward = MethodType(lce_forward, model)
    fit(model, worker, lambda ids: model(ids, labels=ids).loss)
    assert worker or "cross_entropy" in launched
    return model


@dataclass(frozen=True)
class Program:
    script: object
    seed: int = 0

    def train(self, prepare=None):
        launched.clear()
        model = self.script(prepare and prepare.__self__)
        return {name: each.tolist() for name, each in model.state_dict().items()}


in_one_process = functools.cache(Program.train)


@pytest.mark.parametrize("way", ["turns", "divided", "pipeline"])
@pytest.mark.parametrize("script", [liger_layers, liger_losses, liger_model_loss, trl_loss])
def test_machines_give_the_weights_of_one_process(machines, script, way):
    program = Program(script)
    try:
        reports = machines.run(program, way)
    finally:
        print(machines.output)
    assert_shared_and_equal(reports, in_one_process(program), 1e-5)
