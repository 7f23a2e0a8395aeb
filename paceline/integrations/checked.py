"""Keep the libraries from saving and publishing under `paceline check`, and end the program with its training."""

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from paceline.check import program_side

HUB_WRITES = (
    "create_branch", "create_commit", "create_tag", "delete_branch", "delete_file", "delete_folder", "delete_repo",
    "delete_tag", "preupload_lfs_files", "update_repo_settings", "upload_file", "upload_folder", "upload_large_folder",
)  # fmt: skip

LOCAL_LOGGERS = ("CSVLogger", "TensorBoardLogger")


def _end_of_training() -> Callable[..., None] | None:
    """Return what a library calls after its last step. Only the first run does not know which step that is."""
    recorder = program_side.recorder
    if recorder is None or not recorder.may_end_early:
        return None
    recorder.is_end_announced = True
    return lambda *_, **__: recorder.end() if recorder.step else None


def _patch_trainer(module: Any) -> None:
    plain = module.Trainer.__init__

    @functools.wraps(plain)
    def init(trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        import transformers

        for each in (*args, *kwargs.values()):
            if isinstance(each, transformers.TrainingArguments):
                each.push_to_hub = False
                each.report_to = []
                each.save_strategy = transformers.trainer_utils.SaveStrategy.NO
                each.load_best_model_at_end = False
                each.neftune_noise_alpha = None  # Like dropout, it is noise inside a pass.
        plain(trainer, *args, **kwargs)
        if (end := _end_of_training()) is not None:
            callback: Any = transformers.TrainerCallback()
            callback.on_train_end = end
            trainer.callback_handler.callbacks.insert(0, callback)

    module.Trainer.__init__ = init


def _patch_accelerator(module: Any) -> None:
    plain = module.Accelerator.init_trackers

    @functools.wraps(plain)
    def init_trackers(accelerator: Any, /, *args: Any, **kwargs: Any) -> None:
        accelerator.log_with = []
        plain(accelerator, *args, **kwargs)

    def end_training(accelerator: Any) -> None:
        if program_side.recorder is not None and program_side.recorder.step:
            program_side.recorder.end()

    module.Accelerator.init_trackers = init_trackers
    module.Accelerator.end_training = end_training


def _patch_lightning(module: Any) -> None:
    plain = module.Trainer.__init__

    @functools.wraps(plain)
    def init(trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        plain(trainer, *args, **kwargs)
        package = module.pl
        dummy = package.loggers.logger.DummyLogger
        trainer.loggers = [each if type(each).__name__ in LOCAL_LOGGERS else dummy() for each in trainer.loggers]
        package.callbacks.ModelCheckpoint._should_skip_saving_checkpoint = lambda *_: True
        if (end := _end_of_training()) is not None:
            callback = package.Callback()
            callback.on_train_end = end
            trainer.callbacks.insert(0, callback)

    module.Trainer.__init__ = init


def _patch_hub(module: Any) -> None:
    def create_repo(_api: Any, repo_id: str, *_: Any, **__: Any) -> Any:
        return SimpleNamespace(repo_id=repo_id)

    def skip(*_: Any, **__: Any) -> None:
        return None

    for name, method in {"create_repo": create_repo, **dict.fromkeys(HUB_WRITES, skip)}.items():
        if hasattr(module.HfApi, name):
            setattr(module.HfApi, name, method)
            setattr(module, name, getattr(module.api, name))


PATCHES: dict[str, Callable[[Any], None]] = {
    "transformers.trainer": _patch_trainer,
    "accelerate.accelerator": _patch_accelerator,
    "lightning.pytorch.trainer.trainer": _patch_lightning,
    "pytorch_lightning.trainer.trainer": _patch_lightning,
    "huggingface_hub.hf_api": _patch_hub,
}
"""Each function gets its module, once the program has imported that."""
