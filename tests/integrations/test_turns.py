"""Under Trainer and Lightning, machines that take turns skip each other's batches, and leave the model alone."""

import sys
from collections import Counter
from contextvars import ContextVar
from pathlib import Path

import lightning
import pytest
import torch
import torchmetrics
from lightning.pytorch.callbacks import LambdaCallback, LearningRateMonitor, ModelCheckpoint, Timer
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

import paceline
from paceline.integrations.huggingface import distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.integrations.lightning.closed_steps import is_closed
from paceline.machines.same_result import trial_comparison

PASSES, STEPS, COUNTED_STEP = 4, 16, 13
LAYERS, PADDING = 10, 50
QUIET = {"enable_checkpointing": False, "logger": False, "enable_model_summary": False, "accelerator": "cpu"}
PACKAGE = str(Path(paceline.__file__).parent)

CALLS = ContextVar("calls", default=Counter())  # noqa: B039
"""Counts this process's calls of the model, where no snapshot takes that for a side effect."""


class Model(nn.Module):
    """Most of its modules do nothing, so that any walk over them stands out."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(4, 4).double() for _ in range(LAYERS))
        for layer in self.layers:
            layer.padding = nn.ModuleList(nn.Identity() for _ in range(PADDING))

    def forward(self, x, labels):
        CALLS.get()[self.training] += 1
        for layer in self.layers:
            x = x + layer(x).tanh() * (1 if layer.training else 0.5)
        return {"loss": F.cross_entropy(x, labels), "logits": x}


def rows(count):
    values = torch.randn(count, 4, generator=torch.Generator().manual_seed(count)).double()
    return [{"x": x, "labels": int(x.argmax())} for x in values]


class CallCounter(TrainerCallback):
    """Counts the calls in one whole step: those of paceline's functions, and those that it makes into nn.Module."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.counts = Counter()
        self.files = set()

    def on_call(self, frame, event, _):
        code = frame.f_code
        if event != "call":
            return
        if code.co_filename.startswith(PACKAGE):
            self.files.add(code.co_filename)
            self.counts["ours"] += 1
            self.counts["subclasses"] += code.co_name in ("__torch_function__", "__torch_dispatch__")
        elif code.co_name in ("modules", "named_modules", "named_parameters", "named_buffers"):
            self.counts["walks"] += frame.f_back.f_code.co_filename.startswith(PACKAGE)
        elif code is nn.Module.train.__code__:
            self.counts["walks"] += 1
        elif code is Trainer.training_step.__code__:
            self.counts["library's steps"] += 1

    def on_step_end(self, args, state, control, model, **_):
        if state.global_step in (2, 3, 4):  # Trainer undoes these at its next pass.
            model.eval()
        elif state.global_step in (6, 7, 8):
            model.layers[0].eval()
        elif state.global_step == COUNTED_STEP:
            self.counts["waits"] -= self.mesh.waits
            sys.setprofile(self.on_call)
        elif state.global_step == COUNTED_STEP + 1:
            sys.setprofile(None)
            self.counts["waits"] += self.mesh.waits


def with_trainer(worker=None, base=Trainer):
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=2,
        per_device_eval_batch_size=3,
        gradient_accumulation_steps=PASSES,
        max_steps=STEPS,
        learning_rate=0.01,
        logging_steps=4,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    counter = CallCounter(worker and worker._mesh)
    kind = distributed(base, worker) if worker else base
    trainer = kind(Model(), arguments, train_dataset=rows(2 * PASSES * STEPS), callbacks=[counter] if worker else [])
    trainer.train()
    CALLS.get().clear()
    predicted = trainer.predict(rows(3 * 12 + 1))
    result = {
        "weights": {name: each.clone() for name, each in trainer.model.state_dict().items()},
        "losses": [each["loss"] for each in trainer.state.log_history if "loss" in each],
        "logits": torch.tensor(predicted.predictions),
        "test loss": predicted.metrics["test_loss"],
    }
    return result, {**counter.counts, "files": len(counter.files), "evaluated": CALLS.get()[False]}


class Augmenting(Trainer):
    batches = 0

    def _prepare_inputs(self, inputs):
        self.batches += 1
        return super()._prepare_inputs(inputs | {"x": inputs["x"] + self.batches / 100})


def with_own_inputs(worker=None):
    return with_trainer(worker, Augmenting)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, batch):
        output = self.model(**batch)
        self.log("loss", output["loss"], prog_bar=True, on_epoch=True)
        self.log_dict({"accuracy": accuracy(output["logits"], batch["labels"])}, on_step=False, on_epoch=True)
        return output["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def accuracy(logits, labels):
    return torch.eq(logits.argmax(-1), labels).float().mean()


def with_lightning(worker=None):
    strategy = PacelineStrategy(worker) if worker else "auto"
    trainer = lightning.Trainer(strategy=strategy, max_epochs=1, accumulate_grad_batches=PASSES, **QUIET)
    module, counts = Module(), Counter()

    def count(frame, *_):
        counts["library's steps"] += frame.f_code is Module.training_step.__code__

    sys.settrace(count)
    trainer.fit(module, DataLoader(rows(2 * PASSES * 4 + 3), 2))  # The last step and the last batch are short.
    sys.settrace(None)
    weights = {name: each.clone() for name, each in module.state_dict().items()}
    return {"weights": weights, "metrics": {k: float(v) for k, v in trainer.callback_metrics.items()}}, dict(counts)


class Validated(Module):
    on_step = False

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        output = self.model(**batch)
        self.log(f"held-out loss {self.on_step}", output["loss"], on_step=self.on_step, on_epoch=True)
        self.log("held-out accuracy", accuracy(output["logits"], batch["labels"]) + batch_idx / 100)

    test_step = validation_step


class EndsEarly(torch.utils.data.SequentialSampler):
    def __iter__(self):
        return iter(range(len(self) - 6))


def with_validation(worker=None):
    strategy = PacelineStrategy(worker) if worker else "auto"
    trainer = lightning.Trainer(
        strategy=strategy, max_epochs=2, accumulate_grad_batches=PASSES, limit_test_batches=7, **QUIET
    )
    module = Validated()
    data = rows(3 * 12 + 1)
    CALLS.get().clear()
    trainer.fit(module, DataLoader(rows(2 * PASSES * 3), 2), [DataLoader(data, 3), DataLoader(rows(9), 3)])
    results = {"fit": {name: float(value) for name, value in trainer.callback_metrics.items()}}
    counts = {"fit": CALLS.get().pop(False)}

    def evaluate(name, method, **options):
        results[name] = method(module, DataLoader(data, 3, **options), verbose=False)
        counts[name] = CALLS.get().pop(False)

    with pytest.raises(IndexError, match="Target 9"):  # Each machine has a bad batch, and the earlier one counts.
        trainer.test(module, DataLoader([*data[:2], data[0] | {"labels": 9}, data[0] | {"labels": 8}]))
    CALLS.get().clear()
    evaluate("limited", trainer.test)
    evaluate("ends early", trainer.validate, sampler=EndsEarly(data))
    module.on_test_batch_start = lambda batch, index: module.model.layers[0].train(index % 2 == 0)
    evaluate("with a hook", trainer.test)
    module.on_step = True
    evaluate("logs each batch", trainer.validate)
    return results, counts


def with_validation_inside_steps(worker=None):
    seen = []

    def look(trainer, _):
        seen.append({name: float(value) for name, value in trainer.callback_metrics.items()})
        trainer.should_stop = trainer.global_step > 7

    trainer = lightning.Trainer(
        strategy=PacelineStrategy(worker) if worker else "auto",
        callbacks=[LambdaCallback(on_validation_end=look, on_train_end=look)],
        max_epochs=1,
        accumulate_grad_batches=PASSES,
        val_check_interval=19,
        **QUIET,
    )
    trainer.fit(Validated(), DataLoader(rows(100), 2), DataLoader(rows(9), 3))
    return seen, trainer.fit_loop.total_batch_idx + 1


def train(worker):
    trial_comparison.TIME_SHARE = 0  # The later comparisons follow the clock, and would change what a test counts.
    torch.save(globals()[worker.args["loop"]](worker), f"machine-{worker.process_rank}.pt")


def counts_on_machines(loop):
    """Compare both machines with one process, and return what each has counted."""
    paceline.launch(train, machines=2, turns=[1, 1], threads=1, args={"loop": loop.__name__}, progress=False)
    expected, _ = loop()
    results, counts = zip(*(torch.load(f"machine-{rank}.pt") for rank in range(2)), strict=True)
    torch.testing.assert_close(results, (expected, expected), rtol=0, atol=1e-6)
    print(counts)
    return counts


def test_a_usual_trainer_step_is_lean_and_an_evaluation_is_shared(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    leader, follower = counts_on_machines(with_trainer)
    assert "may differ" not in "".join(capfd.readouterr())
    for counts in leader, follower:
        assert counts["library's steps"] == PASSES / 2
        assert counts["evaluated"] == 1 + 12 / 2
        assert not counts.get("walks")
        assert not counts.get("subclasses")
        assert counts["ours"] < 3700
    assert leader["waits"] <= 2


def test_a_trainer_that_prepares_its_own_inputs_sees_every_batch_on_every_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert [counts["library's steps"] for counts in counts_on_machines(with_own_inputs)] == [PASSES] * 2


def test_lightning_runs_training_step_on_one_machine_and_logs_on_all(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for counts in counts_on_machines(with_lightning):
        assert counts["library's steps"] == PASSES + (18 - PASSES) / 2  # The first step is careful.


def test_lightning_shares_an_evaluation_whose_steps_can_wait(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    sanity_checks = 2 * 2
    each_epoch = (1 + 12 / 2) + (1 + 2 / 2)
    shared = {"fit": sanity_checks + 2 * each_epoch, "limited": 1 + 6 / 2}
    repeated = {"ends early": 11, "with a hook": 7, "logs each batch": 13}
    assert counts_on_machines(with_validation) == (shared | repeated,) * 2
    assert "may differ" not in "".join(capfd.readouterr())


def test_a_validation_inside_a_step_sees_the_values_of_all_earlier_batches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert counts_on_machines(with_validation_inside_steps) == (38, 38)


HISTORY = []


def sets_rate(self, batch):
    self.trainer.optimizers[0].param_groups[0]["lr"] = 0.1


def prints_in_helper(self, batch):
    [show(each) for each in batch]


def show(value):
    print(value)


def keeps_history(self, batch):
    HISTORY.append(batch)


def uses_writer(self, batch):
    self.writer.write(batch)


def branches(self, batch, index):
    if index % 13 == 12:
        self.model(**batch)


def calls_a_layers_helper(self, batch):
    return self.model.noisy(batch)


def logs_a_metric(self, batch):
    self.log("mean", self.metric)


def freezes(self, batch, index):
    self.model.requires_grad_(index < 8)


@pytest.mark.parametrize(
    "step",
    [sets_rate, prints_in_helper, keeps_history, uses_writer, branches, calls_a_layers_helper, logs_a_metric, freezes],
)
def test_a_step_that_can_reach_more_than_the_model_runs_on_every_machine(step):
    module = Module()
    module.writer = sys.stdout
    module.model.noisy = lambda x: x + HISTORY.pop()
    module.metric = torchmetrics.MeanMetric()
    assert is_closed(module, [])
    module.training_step = step.__get__(module)
    assert not is_closed(module, [])


def test_a_callback_that_sees_each_output_keeps_the_step_on_every_machine():
    assert is_closed(Module(), [ModelCheckpoint(monitor="loss"), LearningRateMonitor()])
    assert not is_closed(Module(), [ModelCheckpoint(monitor="loss", every_n_train_steps=2)])
    assert not is_closed(Module(), [Timer("00:01:00:00")])
    assert not is_closed(Module(), [LambdaCallback(on_train_batch_start=print)])
    assert not is_closed(Module(), [LambdaCallback(on_train_batch_end=print)])
