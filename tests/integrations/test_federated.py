"""A federation fine-tunes a LoRA adapter without sending the base model, and its clients may use a library."""

import accelerate
import lightning
import peft
import pytest
import torch
import transformers
from torch.utils.data import DataLoader, IterableDataset, default_collate

from paceline.errors import ScriptError
from paceline.federated import messages as m
from paceline.federated.settings import Settings
from paceline.federated.simulation import simulate
from paceline.federated.site import Site
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.model.serialization.weights_file import load_weights
from paceline.utils.log import notice
from tests.integrations import scripts
from tests.support.models import difference

TOKENS = torch.randint(500, (8, 12), generator=torch.Generator().manual_seed(0))


def build():
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=500, n_positions=12, n_embd=32, n_layer=2, n_head=2)
    lora = peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True)
    model = peft.get_peft_model(transformers.GPT2LMHeadModel(config), lora).eval()
    return model, torch.optim.SGD(model.parameters(), lr=1.0)


def step(model, optimizer, tokens):
    optimizer.zero_grad()
    model(input_ids=tokens, labels=tokens).loss.backward()
    optimizer.step()


def train(worker):
    model, optimizer, loader = worker.prepare(*build(), [worker.data])
    for tokens in loader:
        step(model, optimizer, tokens)


def test_only_the_adapter_travels_and_matches_central_training(tmp_path):
    central, optimizer = build()
    for _ in range(3):
        step(central, optimizer, TOKENS)
    adapter = {name: each.detach() for name, each in central.named_parameters() if "lora_" in name}
    assert all(each.abs().max() > 1e-3 for each in adapter.values())
    run = simulate(train, [TOKENS[:2], TOKENS[2:]], rounds=3, runs=str(tmp_path), processes=1, progress=False)
    weights = load_weights(run.folder / "model.safetensors")
    torch.testing.assert_close(weights, adapter)

    site, settings = Site(train, "a", data=TOKENS, folder=tmp_path / "a"), Settings().for_clients()
    (initial,) = site.handle(m.Initialize(settings))
    (update,) = site.handle(m.Train(settings, 1, weights=weights, frozen=initial.frozen))
    for message in (initial, update):
        assert sum(part.nbytes for part in m.pack(message)[1]) == sum(each.nbytes for each in adapter.values())
    assert site.handle(m.Finish(settings, 3, weights=weights)) == []
    torch.testing.assert_close(load_weights(tmp_path / "a/model.safetensors"), dict(central.state_dict()))


ROWS = scripts.rows(8)


def with_trainer(worker, data, steps):
    settings = {"optim": "sgd", "learning_rate": 0.5, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    args = transformers.TrainingArguments(
        "out", per_device_train_batch_size=4, gradient_accumulation_steps=2, num_train_epochs=steps, **settings
    )
    args.save_strategy = "no"
    trainer = (distributed(transformers.Trainer, worker) if worker else transformers.Trainer)(
        scripts.gpt(), args, train_dataset=data
    )
    trainer.train()
    return trainer.model, trainer.evaluate(data[:1])["eval_loss"]


def with_accelerate(worker, data, steps):
    accelerator, model = Accelerator(worker, cpu=True) if worker else accelerate.Accelerator(cpu=True), scripts.gpt()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(data, 8))
    for _ in range(steps):
        for batch in loader:
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()
    return model, model(**default_collate(data[:1])).loss.item()


class Module(scripts.LanguageModel):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


def with_lightning(worker, data, steps):
    strategy, model = PacelineStrategy(worker) if worker else "auto", Module()
    trainer = lightning.Trainer(strategy=strategy, max_epochs=steps, logger=False, enable_checkpointing=False)
    trainer.fit(model, DataLoader(data, 8))
    return model, trainer.validate(model, DataLoader(data[:1]))[0]["eval_loss"]


@pytest.mark.parametrize("script", [with_trainer, with_accelerate, with_lightning])
def test_a_library_matches_central_training(script, tmp_path, monkeypatch):
    """With one step a round, the clients' mean is a central step if each is weighted by its tokens."""

    def train(worker):
        _, loss = script(worker, worker.data, 1)
        if worker.evaluating and worker.index == 0:
            worker.report(loss=loss)

    monkeypatch.chdir(tmp_path)
    run = simulate(train, [ROWS[:3], ROWS[3:]], rounds=3, processes=1, progress=False)
    central, loss = script(None, ROWS, 3)
    weights = load_weights(run.folder / "model.safetensors")
    assert difference(weights, {name: central.state_dict()[name] for name in weights}) < 1e-5
    assert run.metrics["loss"] == pytest.approx(loss, rel=1e-5)


def test_a_trainer_reads_other_rows_in_each_round(tmp_path, monkeypatch):
    def collate(examples):
        seen.append(examples[0]["input_ids"].tolist())
        return default_collate(examples)

    def train(worker):
        args = transformers.TrainingArguments("out", per_device_train_batch_size=1, max_steps=5)
        trainer = distributed(transformers.Trainer, worker)(scripts.gpt(), args, collate, worker.data)
        seen.clear()
        trainer.train()
        if not worker.evaluating:
            rounds.append((trainer.state.global_step, seen[0]))

    monkeypatch.chdir(tmp_path)
    seen, rounds = [], []
    simulate(train, [scripts.rows(50)], rounds=2, local_steps=2, processes=1, progress=False)
    assert [steps for steps, _ in rounds] == [2, 2]
    assert rounds[0][1] != rounds[1][1]


class Probe(torch.nn.Linear):
    """Records the first row of each batch, and a random number."""

    def __init__(self, seen):
        super().__init__(1, 1)
        self.record = seen.append

    def forward(self, input_ids):
        self.record((input_ids[0, 0].item(), torch.rand(()).item()))
        return {"loss": super().forward(input_ids.float()).mean()}


NUMBERED = [{"input_ids": torch.tensor([row])} for row in range(200)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(NUMBERED)


@pytest.mark.parametrize(
    ("data", "given", "repeats"),
    [
        (NUMBERED, {"data_seed": 3}, False),
        (NUMBERED, {"train_sampling_strategy": "group_by_length"}, False),
        (NUMBERED, {"train_sampling_strategy": "batch_rebalance"}, False),
        (NUMBERED, {"train_sampling_strategy": "sequential"}, True),
        (Stream(), {}, True),
    ],
)
def test_a_trainer_with_max_steps_reads_other_rows_or_warns(data, given, repeats, tmp_path, monkeypatch, capsys):
    def train(worker):
        args = transformers.TrainingArguments("out", per_device_train_batch_size=1, max_steps=1, **given)
        distributed(transformers.Trainer, worker)(Probe(seen), args, default_collate, data).train()

    monkeypatch.chdir(tmp_path)
    notice.cache_clear()
    seen = []
    simulate(train, clients=1, rounds=2, evaluate_every=0, check=False, processes=1, progress=False)
    rows, draws = map(set, zip(*seen, strict=True))
    assert (len(rows), len(draws)) == (1 if repeats else 2, 2)
    assert ("the same first rows" in capsys.readouterr().err) == repeats


def test_seed_everything_does_not_repeat_a_round(tmp_path, monkeypatch):
    class Seeded(Module):
        def training_step(self, batch):
            return self.probe(**batch)["loss"]

    def train(worker):
        lightning.seed_everything(42, workers=True)
        model = Seeded()
        model.probe = Probe(seen)
        trainer = lightning.Trainer(strategy=PacelineStrategy(worker), max_steps=1, barebones=True)
        trainer.fit(model, DataLoader(NUMBERED, shuffle=True))

    monkeypatch.chdir(tmp_path)
    seen = []
    simulate(train, clients=1, rounds=2, evaluate_every=0, check=False, processes=1, progress=False)
    assert [len(set(each)) for each in zip(*seen, strict=True)] == [2, 2]


def test_a_plain_trainer_that_repeats_its_rows_gives_a_warning(tmp_path, monkeypatch, capsys):
    def train(worker):
        args = transformers.TrainingArguments("out", per_device_train_batch_size=1, max_steps=1)
        transformers.Trainer(worker.prepare(Probe(seen)), args, default_collate, NUMBERED).train()

    monkeypatch.chdir(tmp_path)
    notice.cache_clear()
    seen = []
    simulate(train, clients=1, rounds=2, evaluate_every=0, processes=1, progress=False)
    assert seen[-1] == seen[-2]
    assert "distributed(Trainer, worker)" in capsys.readouterr().err


def dry_trainer(worker, model):
    args = transformers.TrainingArguments("out", per_device_train_batch_size=1, save_steps=1, eval_on_start=True)
    distributed(transformers.Trainer, worker)(model, args, default_collate, NUMBERED, NUMBERED).train()


def dry_accelerate(worker, model):
    accelerator = Accelerator(worker, cpu=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), DataLoader(NUMBERED))
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        accelerator.save_state("out")


def dry_lightning(worker, model):
    class Probed(Module):
        def training_step(self, batch):
            return self.probe(**batch)["loss"]

    module, callback = Probed(), lightning.pytorch.callbacks.OnExceptionCheckpoint(".")
    module.probe = model
    trainer = lightning.Trainer(strategy=PacelineStrategy(worker), max_epochs=1, logger=False, callbacks=[callback])
    trainer.fit(module, DataLoader(NUMBERED))


@pytest.mark.parametrize("script", [dry_trainer, dry_accelerate, dry_lightning])
def test_a_dry_run_computes_one_batch_and_writes_no_file(script, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    seen = []
    site = Site(lambda worker: script(worker, Probe(seen)), "a", seed=0)
    (answer,) = site.handle(m.Check(Settings().for_clients(), 1, cohort=2))
    assert isinstance(answer, m.Description)
    assert len(seen) == 1
    assert not [each for each in tmp_path.rglob("*") if each.is_file()]


def test_a_local_checkpoint_cannot_replace_the_global_model(tmp_path, monkeypatch):
    def train(worker):
        args = transformers.TrainingArguments("out")
        fit = lightning.Trainer(strategy=PacelineStrategy(worker), logger=False).fit
        for resume in (
            lambda: distributed(transformers.Trainer, worker)(scripts.gpt(), args, train_dataset=ROWS).train("out/a"),
            lambda: Accelerator(worker, cpu=True).load_state("out"),
            lambda: fit(Module(), DataLoader(ROWS), ckpt_path="last.ckpt"),
        ):
            with pytest.raises(ScriptError, match="starts from the global model"):
                resume()
            refused.append(resume)
        with_accelerate(worker, ROWS, 1)

    monkeypatch.chdir(tmp_path)
    refused = []
    simulate(train, [ROWS], rounds=1, processes=1, progress=False)
    assert len(refused) >= 3
