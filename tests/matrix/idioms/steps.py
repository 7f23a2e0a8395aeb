"""Other shapes of the loop and of one update."""

import time

import torch
from torch.utils.data import DataLoader

from tests.matrix.script import EPOCHS, Idiom


class WorkerEpochs(Idiom):
    """Count epochs with `worker.epochs`, and scale a bias after each."""

    def epochs(self, run):
        return run.worker.epochs(EPOCHS)

    def after_epoch(self, run):
        run.model.head.bias.data.mul_(0.5)


class AccumulateByCounter(Idiom):
    """Step at every second batch, and halve each loss."""

    is_rewording = True

    def loader(self, run):
        self.batches = 0
        return DataLoader(run.data, run.batch_size // 2)

    def update(self, run, batch):
        run.backward(run.loss(batch) / 2)
        self.batches += 1
        if self.batches % 2 == 0:
            run.apply_gradients()


class AccumulateAcrossEpochs(AccumulateByCounter):
    """Step at every third batch, so that a window spans the end of an epoch."""

    is_rewording = False

    def update(self, run, batch):
        run.backward(run.loss(batch) / 3)
        self.batches += 1
        if self.batches % 3 == 0:
            run.apply_gradients()


class SlowWorker(Idiom):
    """Pause on worker 0 after each step, as when it writes a log."""

    is_rewording = True

    def after_step(self, run):
        time.sleep(0.05 * (run.worker.rank == 0))


class ChunkTheBatch(Idiom):
    """Divide each batch in two, with a backward pass for each half."""

    is_rewording = True

    def update(self, run, batch):
        for tokens, labels in zip(*(each.chunk(2) for each in run.unpack(batch)), strict=True):
            run.backward(run.ask("loss", tokens, labels) / 2)
        run.apply_gradients()


class WorkerBackward(Idiom):
    """Compute the gradient with `worker.backward`."""

    is_rewording = True
    loops = ("plain",)

    def update(self, run, batch):
        run.worker.backward(lambda micro: Idiom().loss(run, *run.unpack(micro)), batch)
        run.apply_gradients()


class ZeroGradientsFirst(Idiom):
    """Call `model.zero_grad(set_to_none=False)` before the forward pass, and never after the step."""

    is_rewording = True

    def update(self, run, batch):
        run.model.zero_grad(set_to_none=False)
        run.backward(run.loss(batch))
        run.call("after_backward")
        for optimizer in run.optimizers:
            optimizer.step()
        run.end_step()


class KeepGradients(Idiom):
    """Call `zero_grad` only after every third step, so that the steps between use earlier gradients again."""

    def update(self, run, batch):
        run.backward(run.loss(batch))
        run.call("after_backward")
        for optimizer in run.optimizers:
            optimizer.step()
        if run.step % 3 == 2:
            run.model.zero_grad()
        run.end_step()


class StepWithClosure(Idiom):
    """Give `optimizer.step` a closure."""

    def optimizer(self, run):
        return torch.optim.RMSprop(run.model.parameters(), lr=0.01, eps=1e-2)

    def update(self, run, batch):
        def closure():
            run.optimizer.zero_grad()
            run.backward(loss := run.loss(batch))
            run.call("after_backward")
            return loss

        run.optimizer.step(closure)
        run.end_step()


class TwoStepsPerBatch(Idiom):
    """Train twice on each batch."""

    def update(self, run, batch):
        for _ in range(2):
            run.backward(run.loss(batch))
            run.apply_gradients()


class SkipSomeBatches(Idiom):
    """Skip the third batch of each epoch with `continue`."""

    def start(self, run):
        self.seen = 0

    def update(self, run, batch):
        self.seen += 1
        if self.seen % 4 != 3:
            super().update(run, batch)


class GradientsFromAutograd(Idiom):
    """Compute the gradients with `torch.autograd.grad`, and assign them to `.grad`."""

    is_rewording = True
    loops = ("plain",)

    def update(self, run, batch):
        trained = [p for p in run.model.parameters() if p.requires_grad]
        for p, gradient in zip(trained, torch.autograd.grad(run.loss(batch), trained, allow_unused=True), strict=True):
            p.grad = gradient
        run.apply_gradients()


class ScaledLoss(Idiom):
    """Scale the loss with a `GradScaler`, and unscale before the step."""

    loops = ("plain",)

    def start(self, run):
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024, growth_interval=3)

    def update(self, run, batch):
        self.scaler.scale(run.loss(batch)).backward()
        for optimizer in run.optimizers:
            self.scaler.unscale_(optimizer)
        run.call("after_backward")
        for optimizer in run.optimizers:
            self.scaler.step(optimizer)
            optimizer.zero_grad()
        self.scaler.update()
        run.end_step()
        run.observe("scale", self.scaler.get_scale())


class SharpnessAware(Idiom):
    """Move the weights along the gradient, take a second gradient there, and move back before the step."""

    def update(self, run, batch):
        run.backward(run.loss(batch))
        moves = [(p, 0.5 * p.grad) for p in run.model.parameters() if p.grad is not None]
        for p, move in moves:
            p.data.add_(move)
        run.model.zero_grad()
        run.backward(run.loss(batch))
        for p, move in moves:
            p.data.sub_(move)
        run.apply_gradients()
