"""The tested versions of other libraries, and the names in them that paceline overrides or relies on.

If a library renames a method, paceline's override is silently no longer called. So an integration checks these names
when it is imported. `tests/integrations/test_libraries.py` keeps the lists complete.
"""

import contextlib
import importlib
import logging
import pkgutil
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import CodeType

from paceline.errors import VersionError
from paceline.utils.log import notice
from paceline.utils.phrases import first_few

Names = Mapping[str, str]
"""Maps "module", "module:Class" or "module:function" to the names that it defines, separated by spaces."""


@dataclass(frozen=True)
class Library:
    """A library, with its oldest and newest tested versions as (major, minor).

    Attributes:
        required: The names without which paceline would fail or train wrongly.
        optional: The names that only some scripts need. They are checked if their module has been imported.
        recent: Optional names that older versions lack and do not need. They are checked from `newest` on.
    """

    name: str
    oldest: tuple[int, int]
    newest: tuple[int, int]
    required: Names = field(default_factory=dict)
    optional: Names = field(default_factory=dict)
    recent: Names = field(default_factory=dict)

    @property
    def version(self) -> str:
        """The version of the copy that this process imports."""
        return str(getattr(importlib.import_module(self.name), "__version__", "of an unknown version"))

    @property
    def release(self) -> tuple[int, ...]:
        """The major and minor number of `version`."""
        return tuple(map(int, re.findall(r"\d+", self.version)[:2]))

    @property
    def is_tested(self) -> bool:
        return self.oldest <= self.release <= self.newest

    @property
    def tested(self) -> str:
        """The tested range.

        >>> Library("torch", (2, 9), (2, 13)).tested
        '2.9 to 2.13'
        """
        return " to ".join(dict.fromkeys(f"{major}.{minor}" for major, minor in (self.oldest, self.newest)))

    @property
    def fix(self) -> str:
        major, minor = self.oldest
        last_major, last_minor = self.newest
        requirement = f"{self.name}>={major}.{minor},<{last_major}.{last_minor + 1}"
        return f"paceline is tested with {self.name} {self.tested}: pip install '{requirement}'"

    def require(self, names: Names) -> None:
        """Raise VersionError if one of `names` is missing."""
        missing = first_few(missing_in(names), 3)
        if missing:
            raise VersionError(f"{self.name} {self.version} lacks {missing}, which paceline needs", self.fix)

    def check(self, also_missing: Sequence[str] = ()) -> None:
        """Raise VersionError if this version is unusable, and print one notice if it is untested.

        Args:
            also_missing: Further optional names that the caller has found to be missing.
        """
        self.require(self.required)
        wanted = {**self.optional, **(self.recent if self.release >= self.newest else {})}
        loaded = {owner: names for owner, names in wanted.items() if owner.partition(":")[0] in sys.modules}
        missing = first_few([*missing_in(loaded), *also_missing], 3)
        if missing:
            _notice_once(f"{self.name} {self.version} lacks {missing}, so some scripts may fail; {self.fix}")
        elif not self.is_tested:
            _notice_once(f"{self.name} {self.version} is untested, so results may differ from one process; {self.fix}")

    def check_if_imported(self) -> None:
        """Check a library that a script need not use."""
        if sys.modules.get(self.name) is not None:
            self.check()


@contextlib.contextmanager
def checked(*libraries: Library) -> Iterator[None]:
    """Check `libraries` around an integration's imports. If those fail under an untested version, say so."""
    try:
        for library in libraries:
            library.require(library.required)
        yield
    except (ImportError, AttributeError) as error:
        untested = next((each for each in libraries if each.name in sys.modules and not each.is_tested), None)
        if untested is None or isinstance(error, VersionError):
            raise
        raise VersionError(f"paceline cannot use {untested.name} {untested.version}: {error}", untested.fix) from error
    for library in libraries:
        library.check()


def missing_in(names: Names) -> list[str]:
    """Return those of the names that do not exist."""
    missing = []
    for owner, members in names.items():
        found = _resolve(owner)
        code = getattr(found, "__code__", None)
        nested = {each.co_name for each in code.co_consts if isinstance(each, CodeType)} if code else set()
        absent = (name for name in members.split() if not hasattr(found, name) and name not in nested)
        missing += [f"{owner.rpartition(':')[2]}.{name}" for name in absent]
    return missing


def _resolve(owner: str) -> object:
    """Return a module, class or function, or None if it does not exist. Other failures of an import propagate."""
    module, colon, _ = owner.partition(":")
    try:
        if colon:
            importlib.import_module(module)
    except ModuleNotFoundError as error:
        if f"{module}.".startswith(f"{error.name}."):
            return None
        raise
    try:
        return pkgutil.resolve_name(owner)
    except AttributeError:
        return None


_noticed: set[str] = set()


def _notice_once(text: str) -> None:
    """Print a notice once. A launcher that has imported the script would otherwise relay it from its workers too."""
    if text not in _noticed:
        _noticed.add(text)
        notice(text)
        logging.getLogger("paceline").addFilter(lambda record: record.getMessage() != text)


TORCH = Library("torch", (2, 10), (2, 16))
"""`torch_private.py` checks its private names, and `train/patches/table.py` the targets of the patches."""

TRANSFORMERS = Library(
    "transformers",
    (4, 57),
    (5, 27),
    required={
        "transformers.trainer": "Accelerator skip_first_batches",
        "transformers.trainer:Trainer": "_evaluate _get_train_sampler _inner_training_loop _load_best_model "
        "_load_optimizer_and_scheduler _load_rng_state _maybe_log_save_evaluate _save _save_checkpoint "
        "_save_optimizer_and_scheduler _save_rng_state compute_loss create_accelerator_and_postprocess evaluation_loop "
        "floating_point_ops get_batch_samples get_total_train_batch_size get_train_dataloader is_local_process_zero "
        "is_world_process_zero log prediction_step push_to_hub save_model set_initial_training_values train "
        "training_step _move_model_to_device",
        "transformers.training_args:TrainingArguments": "_setup_devices",
    },
    recent={
        "transformers.trainer:Trainer": "get_resumed_dataloader",
        "transformers.modeling_utils": "_get_device_map",
        "transformers.trainer_pt_utils": "BatchRebalanceSampler",
    },
)

ACCELERATE = Library(
    "accelerate",
    (1, 11),
    (1, 16),
    required={
        "accelerate.state:AcceleratorState": "_shared_state",
        "accelerate.state:PartialState": "_shared_state",
        "accelerate.utils.operations": "_gpu_gather _gpu_gather_object",
    },
)

PEFT = Library("peft", (0, 18), (0, 22), required={"peft": "PeftModel get_peft_model_state_dict"})

TRL = Library(
    "trl",
    (0, 24),
    (1, 21),
    recent={
        "trl.trainer.dpo_trainer": "create_model_from_path",
        "trl.trainer.dpo_trainer:DPOTrainer": "_precompute_ref_logps",
        "trl.trainer.kto_trainer:KTOTrainer": "_precompute_ref_logps",
        "trl.trainer.sft_trainer": "create_model_from_path",
        "trl.trainer.utils:add_fused_lm_head": "_fused_forward",
    },
)

TORCHMETRICS = Library("torchmetrics", (1, 9), (1, 9), optional={"torchmetrics:Metric": "_sync_dist metric_state"})

LIGHTNING = Library(
    "lightning",
    (2, 6),
    (2, 6),
    required={
        "lightning.pytorch:Trainer": "_active_loop _results",
        "lightning.pytorch.loops.fit_loop:_FitLoop": "_should_accumulate",
        "lightning.pytorch.loops.training_epoch_loop:_TrainingEpochLoop": (
            "_broadcast_sigterm_tensor _should_check_val_fx"
        ),
        "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector": "resume_start",
        "lightning.pytorch.trainer.connectors.data_connector": "_auto_add_worker_init_fn",
        "lightning.pytorch.trainer.connectors.logger_connector.result": "_Metadata _ResultMetric _Sync",
        "lightning.pytorch.trainer.connectors.signal_connector:_SignalConnector": "_register_signal",
    },
    optional={"lightning.pytorch.callbacks:ModelCheckpoint": "_should_skip_saving_checkpoint"},
)

KERAS = Library("keras", (3, 16), (3, 16), required={"keras": "Variable ops tree"})

OPACUS = Library(
    "opacus",
    (1, 6),
    (1, 6),
    required={"opacus.optimizers:DPOptimizer": "add_noise clip_and_accumulate", "opacus:PrivacyEngine": "make_private"},
)

PYSPARK = Library(
    "pyspark", (4, 3), (4, 3), required={"pyspark.ml.param:Params": "_copyValues _dummy _resetUid _set _setDefault"}
)
