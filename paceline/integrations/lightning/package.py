"""The names that paceline needs from Lightning, which is published as two packages with distinct classes."""

from typing import TYPE_CHECKING

from paceline.integrations.workers import lightning_package

if TYPE_CHECKING or lightning_package == "lightning.pytorch":
    from lightning.pytorch import Callback, LightningModule, __version__
    from lightning.pytorch.accelerators import CPUAccelerator
    from lightning.pytorch.callbacks import BaseFinetuning, ModelCheckpoint
    from lightning.pytorch.strategies import Strategy
    from lightning.pytorch.trainer.connectors.data_connector import _auto_add_worker_init_fn
    from lightning.pytorch.trainer.connectors.logger_connector.result import _Metadata, _ResultMetric, _Sync
    from lightning.pytorch.utilities import move_data_to_device, rank_zero_only
else:
    from pytorch_lightning import Callback, LightningModule, __version__
    from pytorch_lightning.accelerators import CPUAccelerator
    from pytorch_lightning.callbacks import BaseFinetuning, ModelCheckpoint
    from pytorch_lightning.strategies import Strategy
    from pytorch_lightning.trainer.connectors.data_connector import _auto_add_worker_init_fn
    from pytorch_lightning.trainer.connectors.logger_connector.result import _Metadata, _ResultMetric, _Sync
    from pytorch_lightning.utilities import move_data_to_device, rank_zero_only

__all__ = [
    "BaseFinetuning",
    "CPUAccelerator",
    "Callback",
    "LightningModule",
    "ModelCheckpoint",
    "Strategy",
    "_Metadata",
    "_ResultMetric",
    "_Sync",
    "__version__",
    "_auto_add_worker_init_fn",
    "move_data_to_device",
    "rank_zero_only",
]
