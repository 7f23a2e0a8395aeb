"""Importing an integration checks its library, and `utils/libraries.py` lists all that the integrations override."""

import ast
import importlib
import pkgutil
from pathlib import Path
from unittest import mock

import pytest
import transformers

import paceline.integrations
from paceline.errors import VersionError
from paceline.integrations.huggingface import distributed
from paceline.integrations.huggingface.trainer import DistributedTrainer
from paceline.utils import libraries

ALL = [each for each in vars(libraries).values() if isinstance(each, libraries.Library)]
TABLES = [table for each in ALL for table in (each.required, each.optional, each.recent)]
LISTED = {name for table in TABLES for names in table.values() for name in names.split()}
FOLDER = Path(paceline.integrations.__file__).parent

INSTANCE_STATE = {
    *("_metrics", "_total_train_tokens"),  # TRL
    *("_custom_objects", "_models", "_n_gpu", "_optimizers", "_schedulers"),  # accelerate and Transformers
    "_load_model_state_pre_hook",  # accelerate
    "_train_batch_size",  # Transformers
    *("_accelerator_connector", "_checkpoint_connector", "_combined_loader", "_computed", "_data_fetcher"),  # Lightning
    *("_forward_cache", "_last_global_step_saved", "_last_train_dl_reload_epoch", "_layer_sync", "_loaded_checkpoint"),
    *("_logger_connector", "_metric_attributes", "_original_handlers", "_predictions", "_signal_connector"),
    *("_every_n_train_steps", "_step_supports_amp_scaling", "_train_time_interval", "_val_check_time_interval"),
    *("_initial_epoch", "_trainable_variables"),  # Keras
    *("_jsc", "_jvm"),  # PySpark
}
"""Attributes that only objects have, so that no check at import can see them."""


def import_again(name: str) -> None:
    module = importlib.reload(importlib.import_module(f"paceline.integrations.{name}"))
    for each in module.__all__:  # Trainer's integration is imported at its first use.
        getattr(module, each)


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


@pytest.mark.parametrize(
    "library", [each for each in ALL if each.name not in ("keras", "pyspark")], ids=lambda each: each.name
)
def test_the_pinned_version_has_all_names(library: libraries.Library) -> None:
    assert library.is_tested
    library.require(library.required | library.optional)
    library.require(library.recent)


def test_every_override_of_the_trainer_is_listed() -> None:
    methods = {name for base in DistributedTrainer.__mro__[:-1] for name, each in vars(base).items() if callable(each)}
    overrides = {name for name in methods if hasattr(transformers.Trainer, name) and not name.endswith("__")}
    assert "_inner_training_loop" in overrides
    tables = libraries.TRANSFORMERS.required, libraries.TRANSFORMERS.recent
    assert not overrides - {name for table in tables for name in table["transformers.trainer:Trainer"].split()}


def test_every_private_override_is_listed() -> None:
    found = set()
    for package in ("huggingface", "lightning"):
        for module in pkgutil.iter_modules([FOLDER / package], f"paceline.integrations.{package}."):
            for kind in vars(importlib.import_module(module.name)).values():
                if isinstance(kind, type) and kind.__module__ == module.name:
                    foreign = [base for base in kind.__mro__ if not base.__module__.startswith("paceline.")]
                    found |= {name for name in vars(kind) if is_private(name) and any(name in vars(b) for b in foreign)}
    assert not found - LISTED - {"_abc_impl"}


def test_every_private_name_of_a_library_is_listed() -> None:
    used, own = set(), {"_exit", "_replace", "_passes"}  # of the standard library and paceline
    for node in (node for file in FOLDER.rglob("*.py") for node in ast.walk(ast.parse(file.read_text()))):
        match node:
            case ast.Attribute(value=ast.Call(func=ast.Name("super")), attr=name):
                assert name in LISTED or not is_private(name)
            case ast.Attribute(value=ast.Name("self"), attr=name, ctx=ast.Store()) | ast.FunctionDef(name=name):
                own.add(name)
            case ast.Name(id=name, ctx=ast.Store()):
                own.add(name)
            case ast.Attribute(attr=name):
                used.add(name)
            case ast.ImportFrom(names=names):
                used |= {each.name for each in names}
    assert not set(filter(is_private, used - own - LISTED - INSTANCE_STATE))


@pytest.mark.parametrize(
    ("package", "owner", "name"),
    [
        ("huggingface", "transformers:Trainer", "_inner_training_loop"),
        ("huggingface", "accelerate.utils.operations", "_gpu_gather"),
        ("huggingface", "transformers.trainer", "skip_first_batches"),
        ("lightning", "lightning.pytorch.loops:_TrainingEpochLoop", "_broadcast_sigterm_tensor"),
    ],
)
def test_a_missing_name_stops_the_import(package: str, owner: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(pkgutil.resolve_name(owner), name)
    with pytest.raises(VersionError, match=f"{name}.*paceline is tested with .*pip install"):
        import_again(package)


@pytest.mark.parametrize("name", ["transformers", "accelerate", "peft", "trl", "lightning"])
def test_an_untested_version_gets_one_notice(
    name: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(importlib.import_module(name), "__version__", "99.0.dev0")
    for _ in range(2):
        import_again("lightning" if name == "lightning" else "huggingface")
    assert capfd.readouterr().err.count(f"paceline: {name} 99.0.dev0 is untested") == 1


def test_a_trl_that_is_imported_later_is_checked(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    from trl import DPOTrainer

    monkeypatch.delattr(DPOTrainer, "_precompute_ref_logps")
    monkeypatch.setattr("paceline.integrations.huggingface.trainer.lockstep_for", lambda *_: mock.Mock())
    distributed(DPOTrainer)
    assert "lacks DPOTrainer._precompute_ref_logps" in capfd.readouterr().err
