"""Trainer scripts with their own losses and loaders, and TRL's trainers, compared with one process."""

from pathlib import Path
from typing import Any

import datasets
import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import nn
from torch.utils.data import DataLoader
from transformers import PreTrainedTokenizerFast, Seq2SeqTrainer, Seq2SeqTrainingArguments, Trainer, TrainingArguments
from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer

import paceline
from paceline.errors import DataError
from paceline.integrations.huggingface import distributed
from tests.integrations.scripts import VOCABULARY, gpt, rows, share
from tests.support.models import difference

SETTINGS = {"optim": "sgd", "learning_rate": 0.5, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}


def base(cls: type, worker: Any) -> Any:
    return distributed(cls, worker) if worker else cls


def own_loss(worker: Any) -> dict[str, Any]:
    """A mean over examples with a parameter of its own, which Trainer does not clip, and a subclass's loader."""

    class Custom(base(Trainer, worker)):
        def compute_loss(
            self, model: Any, inputs: Any, return_outputs: bool = False, num_items_in_batch: Any = None
        ) -> Any:
            return (model(inputs["input_ids"]).logits * scale - 1).square().mean()

        def get_train_dataloader(self) -> Any:
            return DataLoader(self.train_dataset, self.args.per_device_train_batch_size)

    model, scale = gpt(), nn.Parameter(torch.ones(()))
    settings = {"gradient_accumulation_steps": 2, "max_grad_norm": 0.1, "include_num_input_tokens_seen": "all"}
    args = TrainingArguments("out", per_device_train_batch_size=share(worker), **settings, **SETTINGS)
    optimizer = torch.optim.SGD([*model.parameters(), scale], lr=0.5)
    trainer = Custom(model, args, train_dataset=rows(19), optimizers=(optimizer, None))
    trainer.train()
    return model.state_dict() | {
        "scale": scale.detach(),
        "tokens": torch.tensor(1.0 * trainer.state.num_input_tokens_seen),
        "flos": torch.tensor(trainer.state.total_flos),
    }


def tokenizer() -> PreTrainedTokenizerFast:
    words = Tokenizer(models.WordLevel({str(i): i for i in range(VOCABULARY)}, "0"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")


def grpo(worker: Any) -> dict[str, Any]:
    """The completions are fixed, so that they do not depend on who samples them."""

    def generate(input_ids: Any, **_: Any) -> Any:
        first = share(worker) * (worker.data_rank if worker else 0)
        return torch.cat([input_ids, torch.arange(len(input_ids))[:, None].expand(-1, 3) + first + 2], 1)

    def reward(completion_ids: Any, **_: Any) -> list[float]:
        return [float(ids[0] % 4) for ids in completion_ids]

    model = gpt()
    model.generate = generate
    settings = {"num_generations": 3, "max_completion_length": 3, "max_steps": 3, "bf16": False}
    args = GRPOConfig("out", per_device_train_batch_size=share(worker), **settings, **SETTINGS)
    data = datasets.Dataset.from_dict({"prompt": [f"{i} 5" for i in range(2, 8)]})
    base(GRPOTrainer, worker)(model, reward, args, data, processing_class=tokenizer()).train()
    return model.state_dict()


def dpo(worker: Any) -> dict[str, Any]:
    model, texts = gpt(), [f"{i} " for i in range(2, 15)]
    settings = {"precompute_ref_log_probs": True, "max_steps": 3, "bf16": False}
    args = DPOConfig("out", per_device_train_batch_size=share(worker), **settings, **SETTINGS)
    folder = f"host-{worker.rank}" if worker else "alone"
    datasets.Dataset.from_dict({"prompt": texts, "chosen": texts[::-1], "rejected": texts}).save_to_disk(folder)
    data = datasets.load_from_disk(folder)
    base(DPOTrainer, worker)(model, args=args, train_dataset=data, processing_class=tokenizer()).train()
    return model.state_dict()


def generation(worker: Any) -> dict[str, Any]:
    """The model learns to stop at once after some prompts, so the ranks finish at different times."""
    model = gpt()
    model.config.pad_token_id = 0
    model.generation_config.update(max_new_tokens=4, pad_token_id=0)
    ids = [torch.tensor([1, 1, 1] if index % 4 == 1 else [5, 5, 5]) for index in range(12)]
    data = [{"input_ids": each, "labels": each} for each in ids]
    settings = {"predict_with_generate": True, "per_device_eval_batch_size": 1, "num_train_epochs": 5}
    args = Seq2SeqTrainingArguments("out", per_device_train_batch_size=share(worker), **settings, **SETTINGS)
    trainer = base(Seq2SeqTrainer, worker)(model, args, train_dataset=data)
    trainer.train()
    generated = torch.from_numpy(trainer.predict(data[:3]).predictions).clamp(min=0)
    assert len(set(generated.count_nonzero(1).tolist())) == 2
    return model.state_dict() | {"generated": generated.float()}


SCRIPTS = {"generation": generation, "own loss": own_loss, "GRPO": grpo, "DPO": dpo}


def train(worker: Any) -> None:
    torch.save(SCRIPTS[worker.args["script"]](worker), f"{worker.rank}.pt")


@pytest.mark.parametrize(
    ("script", "settings"),
    [
        *[(script, {"workers": 2}) for script in ("own loss", "GRPO", "DPO")],
        *[("generation", {"workers": 1, split: 2}) for split in ("fsdp", "tensor", "machines")],
    ],
    ids=str,
)
def test_the_result_equals_one_process(script: str, settings: Any, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    paceline.launch(train, args={"script": script}, **settings)
    expected = SCRIPTS[script](None)
    assert difference({name: expected[name] for name in gpt().state_dict()}, gpt().state_dict()) > 1e-3
    for rank in range(settings["workers"]):
        assert difference(torch.load(f"{rank}.pt"), expected) < 1e-5


def train_with_own_seeds(worker: Any) -> None:
    model, drawn = gpt(), []
    model.register_forward_pre_hook(lambda *_: drawn.append(torch.rand(()).item()))
    args = TrainingArguments("out", num_train_epochs=1, data_seed=worker.args.get("data_seed"), **SETTINGS)
    trainer = distributed(Trainer, worker)(model, args, train_dataset=rows(32))
    torch.manual_seed(worker.seed)
    trainer.train()
    torch.save(drawn, f"{worker.rank}.pt")


def test_workers_draw_their_own_random_numbers_with_a_data_seed(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(DataError, match="set its data_seed"):
        paceline.launch(train_with_own_seeds, workers=2)
    paceline.launch(train_with_own_seeds, workers=2, args={"data_seed": 42})
    assert len({*torch.load("0.pt"), *torch.load("1.pt")}) == 4
