"""Learning rates and other values that change during training."""

from torch.optim import lr_scheduler

from tests.matrix.script import EPOCHS, Idiom


class OneCycle(Idiom):
    """Step `OneCycleLR`, which also changes the momentum, after each update."""

    def scheduler(self, run):
        return lr_scheduler.OneCycleLR(run.optimizer, 2 * run.optimizer.defaults["lr"], EPOCHS * len(run.loader) + 1)


class WarmupThenCosine(Idiom):
    """Chain a warm-up and a cosine with `SequentialLR`."""

    def scheduler(self, run):
        warmup = lr_scheduler.LinearLR(run.optimizer, 0.1, total_iters=3)
        cosine = lr_scheduler.CosineAnnealingLR(run.optimizer, EPOCHS * len(run.loader))
        return lr_scheduler.SequentialLR(run.optimizer, [warmup, cosine], [3])


class InverseSquareRoot(Idiom):
    """Step a `LambdaLR`, and log the rate."""

    def scheduler(self, run):
        return lr_scheduler.LambdaLR(run.optimizer, lambda step: (step + 1) ** -0.5)

    def after_step(self, run):
        run.observe("rate", run.optimizer.param_groups[0]["lr"])


class DecayEachEpoch(Idiom):
    """Step `StepLR` after each epoch."""

    def start(self, run):
        self.decay = lr_scheduler.StepLR(run.optimizer, 1, 0.5)

    def after_epoch(self, run):
        self.decay.step()


class RateByHand(Idiom):
    """Set `group["lr"]` from the script's step counter."""

    def before_step(self, run):
        for group in run.optimizer.param_groups:
            group["lr"] = 0.2 * run.optimizer.defaults["lr"] * min(run.step + 1, 5)


class RateFromBatchIndex(Idiom):
    """Set `group["lr"]` from the epoch and the index of `enumerate(loader)`."""

    loops = ("plain", "with_accelerate")

    def before_step(self, run):
        epochs = run.epoch + run.index / len(run.loader)
        run.optimizer.param_groups[0]["lr"] = run.optimizer.defaults["lr"] * (1 - epochs / EPOCHS)


class HalveRateInPlace(Idiom):
    """Multiply `group["lr"]` by a factor after each epoch."""

    def after_epoch(self, run):
        for group in run.optimizer.param_groups:
            group["lr"] *= 0.5


class WeightDecaySchedule(Idiom):
    """Raise the weight decay in each epoch."""

    def before_epoch(self, run):
        run.optimizer.param_groups[0]["weight_decay"] = 0.1 * run.epoch


class PlateauOnValidation(Idiom):
    """Step `ReduceLROnPlateau` with the validation loss."""

    def start(self, run):
        self.plateau = lr_scheduler.ReduceLROnPlateau(run.optimizer, factor=0.3, patience=0, threshold=0.5)

    def after_epoch(self, run):
        self.plateau.step(run.held_out_loss())


class RateFromTrainingLoss(Idiom):
    """Set the learning rate from the last batch's loss."""

    def loss(self, run, tokens, labels):
        loss = super().loss(run, tokens, labels)
        self.last = loss.item()
        return loss

    def after_step(self, run):
        run.optimizer.param_groups[0]["lr"] = run.optimizer.defaults["lr"] * self.last


class RateFromGatheredLoss(RateFromTrainingLoss):
    """Set the learning rate from the last batch's loss, averaged with `worker.all_gather`."""

    def after_step(self, run):
        losses = run.worker.all_gather("loss", self.last, per_rank=True).values()
        run.optimizer.param_groups[0]["lr"] = run.optimizer.defaults["lr"] * sum(losses) / len(losses)


class AnnealLayerAttribute(Idiom):
    """Change a number in a layer at some steps, as one would dropout's `p`."""

    def after_step(self, run):
        if run.step in (2, 9):
            run.model.blocks[1].norm.eps = 0.2 * run.step
