"""A Trainer script announces its teacher through the worker, and the machines divide the teacher's calls."""

import time

import pytest
import torch

import paceline
from tests.machines.pool import assert_weights

transformers = pytest.importorskip("transformers")

ROWS = 8


class Teacher(transformers.LlamaForCausalLM):
    row_s, latest_rows = 0.0, 0

    def forward(self, input_ids):
        time.sleep(Teacher.row_s * len(input_ids))
        Teacher.latest_rows = len(input_ids)
        return super().forward(input_ids)


def distill(worker=None, folder=None):
    from paceline.integrations.huggingface import distributed

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=600, **sizes)  # The logits are too large to be sent unasked.
    model, teacher = transformers.LlamaForCausalLM(config), Teacher(config).eval()
    data = [{"input_ids": each} for each in torch.randint(600, (8, 8)).repeat(4, 1)]

    class Distiller(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return torch.utils.data.SequentialSampler(data)

        def compute_loss(self, model, inputs, **_):
            logits = model(**inputs).logits
            with torch.no_grad():
                target = teacher(inputs["input_ids"]).logits
            return 100 * (logits - target).square().mean()

    Teacher.row_s = 0.1 if worker else 0.0
    if worker:
        teacher, folder = worker.prepare_frozen(teacher), worker.args["folder"]
    arguments = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=ROWS,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=0.1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    (distributed(Distiller, worker) if worker else Distiller)(model, arguments, train_dataset=data).train()
    assert (Teacher.latest_rows < ROWS) == bool(worker)
    return model


def test_a_teacher_under_trainer_is_divided_and_gives_the_result_of_one_process(tmp_path):
    args = {"folder": str(tmp_path / "out")}
    run = paceline.launch(distill, machines=2, threads=1, runs=tmp_path / "runs", progress=False, args=args)
    assert_weights(run.weights(), distill(folder=str(tmp_path / "one")).state_dict(), 1e-5)
