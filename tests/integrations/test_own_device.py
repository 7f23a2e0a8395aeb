"""Transformers, TRL, accelerate and Lightning stay on the worker's GPU. Models stay on the CPU in these tests."""

from pathlib import Path
from typing import Any

import datasets
import pytest
import torch
import transformers
import trl
from accelerate import PartialState

from paceline.check.plain_worker import PlainWorker
from paceline.integrations.huggingface import Accelerator, devices, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.job import Job
from paceline.train.device import assign_device
from paceline.train.library_loop import LibraryLoop
from tests.integrations.scripts import gpt
from tests.integrations.test_trainer_scripts import tokenizer
from tests.support import cuda_host


class Second(PlainWorker):
    """The second worker process of its host. Like a federated client, it is alone in its library's loop."""

    local_rank = 1

    def library_loop(self) -> LibraryLoop:
        return LibraryLoop(self.cleanup)


class Loading(Exception):
    """Stops a trainer's constructor with the `device_map` and the current device of a model that it loads."""


@pytest.fixture
def worker(monkeypatch: pytest.MonkeyPatch) -> Any:
    cuda_host.install(monkeypatch)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda *_: "a GPU")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (8, 0))
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda *_, **__: True)
    monkeypatch.setattr(transformers.training_args, "is_torch_bf16_gpu_available", lambda: True)
    cached = vars(transformers.TrainingArguments)["_setup_devices"]
    monkeypatch.setattr(cached, "func", cached.func)
    assign_device(1)
    found = Second(Job(workers=2), None)  # type: ignore[arg-type]
    with found.cleanup:
        yield found


def test_new_training_arguments_leave_the_current_device_alone(worker: Any, tmp_path: Path) -> None:
    args = transformers.TrainingArguments(str(tmp_path))
    assert args.device == PartialState().device == torch.device("cuda", 1)
    assert torch.cuda.current_device() == PartialState().local_process_index == 1


def test_accelerate_and_lightning_use_the_workers_device(worker: Any) -> None:
    assert PacelineStrategy(worker).root_device == torch.device("cuda", 1)
    torch.cuda.set_device(0)
    assert Accelerator(worker).device == torch.device("cuda", 1)
    assert torch.cuda.current_device() == 1


@pytest.mark.parametrize("name", ["SFT", "DPO"])
def test_trl_spreads_no_model_over_all_gpus_unless_it_is_told_to(
    name: str, worker: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def load(*_: Any, device_map: Any, **__: Any) -> None:
        raise Loading(device_map, torch.cuda.current_device())

    model = gpt()
    model.save_pretrained(tmp_path)
    monkeypatch.setattr(type(model), "from_pretrained", load)
    trainer, config = getattr(trl, f"{name}Trainer"), getattr(trl, f"{name}Config")

    def loads(args: Any, given: Any = str(tmp_path)) -> Any:
        data = datasets.Dataset.from_dict({"prompt": ["2 "], "chosen": ["3"], "rejected": ["4"]})
        with pytest.raises(Loading) as loading:
            distributed(trainer, worker)(given, args=args, train_dataset=data, processing_class=tokenizer())
        return loading.value.args

    assert loads(None) == loads(config(str(tmp_path))) == (None, 1)
    assert loads(config(str(tmp_path), model_init_kwargs={"device_map": {"": 1}})) == ({"": 1}, 1)
    if name == "DPO":  # With a policy that is loaded already, only the reference model is loaded by name.
        model.config._name_or_path = str(tmp_path)
        monkeypatch.setattr(trainer, "_move_model_to_device", lambda *_: None)
        assert loads(config(str(tmp_path)), model) == (None, 1)
    worker.job = Job(workers=1)
    assert loads(config(str(tmp_path)))[0] == "auto"
    assert getattr(trl.trainer.sft_trainer, devices.TRL_LOADER) is getattr(trl.trainer.utils, devices.TRL_LOADER)
