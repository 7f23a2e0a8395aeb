"""Record a program that trains as it does without paceline: in one process, or as a rank of its own DDP."""

import math
import os
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad
from torch.optim import Optimizer

from paceline import job as jobs
from paceline.check import dropout
from paceline.check.recorder import KILLED_WITHIN_S, Recorder, layer_buffers, record_tensor, surround
from paceline.check.records import StepRecord, TensorRecord
from paceline.launching.program.channel import Channel
from paceline.launching.program.check_plan import CheckPlan
from paceline.utils.torch_private import ConvolutionBase, own_parameters

TF32_ROUNDING = 2.0**-10

SPARSE_ABOVE = 1e-4
SPARSE_SHARE = 1 / 32
"""In half precision, noise in this share of the elements changes all later rounding. More would only hide faults."""


class PlainRecorder(Recorder):
    """The first plain run only watches. The second adds rounding noise, to show how far training spreads it."""

    def __init__(self, channel: Channel, plan: CheckPlan) -> None:
        super().__init__(channel, plan)
        self._is_ddp = bool(channel.assignment.job["ddp"])
        self._is_follower = self._is_ddp and os.environ.get("RANK", "0") != "0"
        """Only rank 0 records. Its gradients are those of all ranks."""
        self._rounding = torch.finfo(torch.float32).eps
        self._modules: list[nn.Module] = []
        self._initial: dict[str, bytes] = {}
        self._known: set[str] = set()
        self._perturbed: set[int] = set()
        self._noise = torch.Generator().manual_seed(0)
        surround(torch.autocast, "__enter__", self._enter_autocast)
        if hasattr(clip_grad, "_clip_grads_with_norm_"):
            surround(clip_grad, "_clip_grads_with_norm_", self._clip)
        if plan.role == "second":
            surround(Optimizer, "add_param_group", self._add_group)

    def join(self) -> Any:
        from paceline.check.plain_worker import OnlyWorker  # Only a program that mentions paceline needs it.

        return OnlyWorker(jobs.job(**self._channel.assignment.job), self)

    def _is_recorded(self, optimizer: Optimizer) -> bool:
        return True

    def _before_update(self, parameters: dict[str, Tensor]) -> None:
        if not self._is_training:
            self._begin_training()
        for key, parameter in parameters.items():
            if key not in self._known and not nn.parameter.is_lazy(parameter):
                self._known.add(key)
                self._initial[key] = record_tensor(key, "", parameter, None).values

    def _begin_training(self) -> None:
        self._is_training = True
        if not self._is_follower:
            self._channel.claim()
        self._modules = dropout.all_modules()
        for module in self._modules:
            for parameter in filter(lambda each: each is not None, own_parameters(module).values()):
                self._note_precision(module, parameter)
        if self._plan.role == "first":
            self._end_before_publishing()

    def _tensors(self, parameters: dict[str, Tensor]) -> list[TensorRecord]:
        found = [record_tensor(key, "", each, each.grad) for key, each in parameters.items()]
        for record in found:
            record.initial = self._initial.pop(record.key, b"")
        keys = {id(each): key for key, each in parameters.items()}
        for module in self._modules:
            found += [record_tensor(key, "", buffer, None) for key, _, buffer in layer_buffers(module, keys)]
        return found

    def _deliver(self, record: StepRecord) -> None:
        record.rounding = self._rounding
        if not self._is_follower:
            record.write(self._folder)

    def _await_kill(self) -> None:
        if self._is_follower:  # Rank 0 may still be writing its record.
            time.sleep(KILLED_WITHIN_S)
        elif self._channel.assignment.place is None:  # With `--ddp`, the end of rank 0 ends the other ranks.
            super()._await_kill()

    def _clip(self, plain: Callable[..., None], parameters: Any, max_norm: float, norm: Tensor, *args: Any) -> None:
        if max_norm < math.inf:
            self._norms.append(norm)
        plain(parameters, max_norm, norm, *args)

    # Rounding ---------------------------------------------------------------------------------------------------------

    def _enter_autocast(self, plain: Callable[..., Any], context: Any, /) -> Any:
        if getattr(context, "_enabled", False):
            self._rounding = max(self._rounding, torch.finfo(context.fast_dtype).eps)
        return plain(context)

    def _note_precision(self, module: nn.Module, parameter: Tensor) -> None:
        if parameter.dtype in (torch.float16, torch.bfloat16):
            self._rounding = max(self._rounding, torch.finfo(parameter.dtype).eps)
        elif parameter.is_cuda and _may_use_tf32(module):
            self._rounding = max(self._rounding, TF32_ROUNDING)

    def _add_group(self, plain: Callable[..., None], optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:
        """Move the initial weights by a rounding error, so that every later operation rounds differently."""
        plain(optimizer, *args, **kwargs)
        for parameter in optimizer.param_groups[-1]["params"]:
            is_ordinary = type(parameter) is nn.Parameter and parameter.is_floating_point() and not parameter.is_meta
            if is_ordinary and parameter.requires_grad and id(parameter) not in self._perturbed:
                self._perturbed.add(id(parameter))
                parameter.data.copy_(self._with_noise(parameter.data))
                parameter.register_hook(self._with_noise)

    def _with_noise(self, values: Tensor) -> Tensor:
        if values is None or values.is_sparse:
            return values
        seed = int(torch.randint(2**31, (), generator=self._noise, device="cpu"))
        noise = torch.empty_like(values, dtype=torch.float32)
        noise.uniform_(-1, 1, generator=torch.Generator(values.device).manual_seed(seed))
        if self._plan.rounding > SPARSE_ABOVE:
            noise = torch.where(noise.abs() < SPARSE_SHARE, noise.sign(), 0)
        return (values + values * noise * self._plan.rounding).to(values.dtype)


def _may_use_tf32(module: nn.Module) -> bool:
    """cuDNN uses it by default. Asking `allow_tf32` raises an error if the program has used the newer setting."""
    if isinstance(module, ConvolutionBase | nn.RNNBase):
        return True
    matmul = torch.backends.cuda.matmul
    return bool(matmul.fp32_precision == "tf32" if hasattr(torch.backends, "fp32_precision") else matmul.allow_tf32)
