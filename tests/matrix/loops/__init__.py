"""The front ends. Each module has a `train(worker)`, which uses no part of paceline if the worker is `OneProcess`."""

import contextlib
import copy

import torch
from safetensors.torch import save_model
from torch.optim import swa_utils

from paceline.job import Job
from paceline.train.device import select_device


class OneProcess:
    """What the worker's calls mean in plain PyTorch."""

    rank = data_rank = process_rank = version = 0
    world = data_world = 1
    stopped = False
    job = Job()
    whole_parameters = staticmethod(lambda *_: contextlib.nullcontext())
    clip_grad_norm_ = staticmethod(torch.nn.utils.clip_grad_norm_)

    def __init__(self, args):
        self.args, self.model, self.device = args, None, select_device(0)

    def prepare(self, *things):
        self.model = things[0]
        return things

    def prepare_frozen(self, model):
        return model.to(self.device)

    def epochs(self, count):
        return range(count)

    def keep(self, name, thing):
        return thing

    def weight(self, amount):
        pass

    def average_gradients(self):
        pass

    def log(self, **values):
        pass

    def all_gather(self, name, value=None, per_rank=False):
        return {0: value}

    def backward(self, loss_fn, batch):
        loss_fn(batch).backward()

    def save(self, path):
        save_model(self.model, str(path))

    def average_weights(self, decay=None):
        return _Average(self.model, decay)

    @contextlib.contextmanager
    def evaluate(self):
        self.model.eval()
        with torch.no_grad():
            yield
        self.model.train()


class _Average:
    def __init__(self, model, decay):
        self._model = model
        self._average = swa_utils.AveragedModel(model, multi_avg_fn=decay and swa_utils.get_ema_multi_avg_fn(decay))

    def update(self):
        self._average.update_parameters(self._model)

    def state_dict(self):
        return self._average.module.state_dict()

    @contextlib.contextmanager
    def applied(self):
        own = copy.deepcopy(self._model.state_dict())
        self._model.load_state_dict(self.state_dict())
        yield
        self._model.load_state_dict(own)
