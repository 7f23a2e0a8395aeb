"""Evaluation, saving and early stopping."""

import copy

import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, TensorDataset

from tests.matrix.script import Idiom


class EvaluateEachEpoch(Idiom):
    """Loop over a validation loader under `torch.inference_mode`."""

    def after_epoch(self, run):
        with torch.inference_mode():
            outputs = [run.model(tokens) for tokens, _ in DataLoader(TensorDataset(*run.held_out), 5)]
        run.observe("outputs", torch.cat(outputs))


class EvaluateOnFirstWorker(Idiom):
    """Evaluate in `worker.evaluate()` at every third step, under `if worker.rank == 0`."""

    def after_step(self, run):
        if run.step % 3 == 0 and run.worker.rank == 0:
            with run.worker.evaluate():
                run.observe("loss", run.held_out_loss())


class EvaluateWithGradients(Idiom):
    """Evaluate without `no_grad`."""

    def after_epoch(self, run):
        run.observe("outputs", run.model(run.held_out[0]))


class EvaluateOnTrainingLoader(Idiom):
    """Pass over the training loader under `no_grad` at the end."""

    loops = ("plain",)

    def finish(self, run):
        with torch.no_grad():
            run.observe("sum", sum(run.model(run.unpack(batch)[0]).sum(0) for batch in run.loader))


class EarlyStopping(Idiom):
    """Leave the loop when the validation loss has not improved enough for some steps."""

    def start(self, run):
        self.best, self.waited = float("inf"), 0

    def after_step(self, run):
        loss = run.held_out_loss()
        self.best, self.waited = (loss, 0) if loss < self.best - 5 else (self.best, self.waited + 1)
        run.is_done |= self.waited == 9


class RestoreBest(Idiom):
    """Keep a deep copy of the state dict with the best validation loss, and load it at the end."""

    def start(self, run):
        self.best, self.weights = float("inf"), None

    def after_step(self, run):
        if (loss := run.held_out_loss() + 0.2 * abs(run.step - 3)) < self.best:
            self.best, self.weights = loss, copy.deepcopy(run.model.state_dict())

    def finish(self, run):
        run.model.load_state_dict(self.weights)


class SaveEachEpoch(Idiom):
    """Save the model and the optimizer with `torch.save` after each epoch, and read the first file at the end."""

    def after_epoch(self, run):
        if run.worker.rank == 0:
            state = {"model": run.model.state_dict(), "optimizer": run.optimizer.state_dict()}
            torch.save(state, run.folder / f"epoch-{run.epoch}.pt")

    def finish(self, run):
        if run.worker.rank == 0:
            saved = torch.load(run.folder / "epoch-0.pt")
            run.observe("saved", [dict(saved["model"]), saved["optimizer"]["state"]])


class SaveNamedParameters(Idiom):
    """Save a dict of `named_parameters()` with `torch.save`."""

    def finish(self, run):
        path = run.folder / f"trained-{run.worker.rank}-{run.worker.process_rank}.pt"
        torch.save({name: p.detach().cpu() for name, p in run.model.named_parameters()}, path)
        run.observe("saved", torch.load(path))


class SaveWholeModule(Idiom):
    """Pickle the model with `torch.save(model)`, and load it."""

    def finish(self, run):
        path = run.folder / f"model-{run.worker.rank}-{run.worker.process_rank}.pt"
        torch.save(run.model, path)
        run.observe("loss of the saved model", run.held_out_loss(torch.load(path, weights_only=False)))


class WorkerSave(Idiom):
    """Write the weights with `worker.save`."""

    def after_step(self, run):
        if run.step == 8:
            run.worker.save(run.folder / "step-8.safetensors")

    def finish(self, run):
        saved = load_file(run.folder / "step-8.safetensors")
        run.observe("saved", next(value for name, value in saved.items() if name.endswith("blocks.1.mlp.0.weight")))


class KeptHistory(Idiom):
    """Append the validation loss to a list in `worker.keep`."""

    def start(self, run):
        self.history = run.worker.keep("history", {"losses": []})

    def after_epoch(self, run):
        self.history["losses"].append(run.held_out_loss())

    def finish(self, run):
        run.observe("history", self.history["losses"])
