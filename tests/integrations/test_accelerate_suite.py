"""accelerate's own distributed test functions, run from the installed package on two workers."""

import functools
import importlib
import inspect
from pathlib import Path
from typing import Any

import accelerate
import datasets
from torch.utils.data import DataLoader

import paceline
from paceline.integrations.huggingface import Accelerator

PASSING = {
    "test_ops": "test_gather test_gather_object test_gather_non_contiguous test_broadcast test_pad_across_processes "
    "test_reduce_sum test_reduce_mean test_reduce_max test_op_checker test_copy_tensor_to_devices",
    "test_script": "init_state_check process_execution_check rng_sync_check dl_preparation_check "
    "central_dl_preparation_check custom_sampler_check check_seedable_sampler check_seedable_sampler_with_data_seed "
    "check_seedable_sampler_in_batch_sampler_shard test_split_between_processes_dataset "
    "test_split_between_processes_list test_split_between_processes_tuple test_split_between_processes_nested_dict "
    "test_split_between_processes_tensor test_split_between_processes_evenly test_trigger test_reinstantiated_state "
    "training_check",
    "test_sync": "test_dataloader_break",
    "test_distributed_data_loop": "test_data_loader test_skip_first_batches_preserves_metric_samples "
    "test_pickle_accelerator",
}


def call(make: Any, file: str, name: str) -> None:
    """Run one function with `make` in place of accelerate's Accelerator."""
    module = importlib.import_module(f"accelerate.test_utils.scripts.{file}")
    module.Accelerator, accelerator = make, make()
    given = {"accelerator": accelerator, "state": accelerate.PartialState(), "datasets_Dataset": datasets.Dataset}
    if name == "test_data_loader":
        given["data_loader"] = DataLoader(module.DummyDataset(), module.BATCH_SIZE, shuffle=True)
    function = getattr(module, name)
    function(**{key: given[key] for key in inspect.signature(function).parameters if key in given})


def train(worker: Any) -> None:
    for file, names in PASSING.items():
        for name in names.split():
            call(functools.partial(Accelerator, worker, cpu=True), file, name)
            Path(f"{name}-{worker.rank}.passed").touch()


def test_the_functions_that_do_not_depend_on_ddp_pass(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    paceline.launch(train, workers=2, on_mismatch="warn")  # Some functions draw other random data in each process.
    assert len(list(tmp_path.glob("*.passed"))) == 2 * len(" ".join(PASSING.values()).split())
