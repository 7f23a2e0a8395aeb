"""Code under a library's main-process guard may use the model, and machine 0 outlives a failure after training."""

import os
import random
import tempfile
from pathlib import Path

import accelerate
import lightning
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

import paceline
from paceline.errors import TrainError
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy

WAYS = {"turns": {"turns": [1, 1]}, "shares": {"shares": [1, 1]}, "pipeline": {"pipeline": 2}}


def network():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))


def publish(**values):
    """Record results in the folder that all machines can reach. A second upload of one name fails."""
    for name, value in values.items():
        with open(f"../{name}.published", "xb") as file:
            torch.save(value, file)


def llama_trainer(worker, callbacks=(), model_class=LlamaForCausalLM):
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_hidden_layers": 2}
    model = model_class(LlamaConfig(vocab_size=20, **sizes))
    rows = [{"input_ids": each, "labels": each} for each in torch.randint(3, 20, (16, 5))]
    settings = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "per_device_eval_batch_size": 4}
    settings |= {"optim": "sgd", "learning_rate": 0.5, "train_sampling_strategy": "sequential"}
    args = TrainingArguments("out", save_strategy="no", report_to="none", use_cpu=True, **settings)
    kind = distributed(Trainer, worker) if worker else Trainer
    return kind(model, args, train_dataset=rows, eval_dataset=rows, callbacks=list(callbacks))


def with_trainer(worker):
    class Sample(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            if args.should_save:
                publish(**{f"text {state.global_step}": model.generate(torch.tensor([[3, 4]]), max_new_tokens=3)})

    trainer = llama_trainer(worker, [Sample()])
    trainer.train()
    if trainer.is_world_process_zero():
        publish(solo_loss=trainer.evaluate()["eval_loss"])
        trainer.save_model()
    loaded = LlamaForCausalLM.from_pretrained("./out")  # This fails on machine 1.
    publish(saved=loaded.state_dict(), loss=trainer.evaluate()["eval_loss"])
    return trainer.model


class UploadingLlama(LlamaForCausalLM):
    def push_to_hub(self, name):
        with tempfile.TemporaryDirectory() as folder:
            self.save_pretrained(folder)
            publish(**{name: LlamaForCausalLM.from_pretrained(folder).state_dict()})
        return f"commit to {name}"


def uploads(worker):
    trainer = llama_trainer(worker, model_class=UploadingLlama)
    trainer.train()
    assert trainer.model.push_to_hub("unguarded") == "commit to unguarded"
    with pytest.raises(Exception, match="File exists"):
        trainer.model.push_to_hub("unguarded")
    if trainer.is_world_process_zero():
        trainer.model.push_to_hub("guarded")
    Path("finished").touch()
    return trainer.model


def with_accelerate(worker):
    accelerator = Accelerator(worker, cpu=True) if worker else accelerate.Accelerator(cpu=True)
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    loaders = DataLoader(torch.randn(12, 4), 4), DataLoader(torch.randn(8, 4), 4)
    model, optimizer, loader, held_out = accelerator.prepare(model, optimizer, *loaders)
    for epoch in range(2):
        for step, rows in enumerate(loader):
            accelerator.backward(model(rows + random.random()).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            if accelerator.is_main_process:
                accelerator.save_state("state")
                publish(**{f"state {epoch} {step}": [torch.load("state/optimizer.bin")["state"], random.random()]})
        if accelerator.is_main_process:
            publish(**{f"outputs {epoch}": [model(rows).detach() for rows in held_out]})
            torch.save(model.state_dict(), f"{epoch}.pt")
    accelerator.on_main_process(publish)(once=1)
    model.load_state_dict(torch.load("0.pt"))  # This fails on machine 1.
    accelerator.wait_for_everyone()
    publish(best=model(torch.ones(4, 4)).detach())
    return model


class Module(lightning.LightningModule):
    def __init__(self, net):
        super().__init__()
        self.save_hyperparameters()
        self.net = net

    def training_step(self, rows):
        return self.net(rows).square().mean()

    def test_step(self, rows):
        self.log("loss", self.training_step(rows))

    def on_train_epoch_end(self):
        if self.trainer.is_global_zero:
            publish(**{f"sample {self.current_epoch}": self.net(torch.ones(4, 4)).detach()})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def with_lightning(worker, epochs=2):
    module = Module(network())
    loader = DataLoader(torch.randn(16, 4), 4)
    strategy = PacelineStrategy(worker) if worker else "auto"
    trainer = lightning.Trainer(strategy=strategy, max_epochs=epochs, accumulate_grad_batches=2)
    trainer.fit(module, loader, ckpt_path="last.ckpt" if os.path.exists("last.ckpt") else None, weights_only=False)
    trainer.save_checkpoint("last.ckpt")
    loaded = Module.load_from_checkpoint("last.ckpt", net=network(), weights_only=False)  # This fails on machine 1.
    publish(**{f"results {epochs}": [loaded.state_dict(), trainer.test(module, loader)]})
    return module


def lightning_continued(worker):
    return with_lightning(worker, epochs=3)


def trains_again(worker):
    trainer = llama_trainer(worker)
    trainer.train()
    trainer.save_model()
    Path("out/config.json").read_text()  # This fails on machine 1.
    trainer.accelerator.wait_for_everyone()
    trainer.train()
    publish(loss=trainer.evaluate()["eval_loss"])
    return trainer.model


def on_own_disk(program, folder, worker=None):
    own = Path(folder, str(worker.process_rank if worker else 0))
    own.mkdir(parents=True, exist_ok=True)
    os.chdir(own)
    random.seed(0)
    torch.manual_seed(0)
    return globals()[program](worker)


def train(worker):
    on_own_disk(worker.args["program"], worker.args["folder"], worker)


@pytest.fixture
def compare(tmp_path, monkeypatch):
    def published(name):
        return {path.name: torch.load(path) for path in (tmp_path / name).glob("*.published")}

    def compare(program, way):
        args = {"program": program, "folder": str(tmp_path / "shared")}
        settings = {"machines": 2, "threads": 1, "runs": str(tmp_path / "runs")}
        run = paceline.launch(train, args=args, progress=False, **settings, **WAYS[way])
        with monkeypatch.context() as patch:
            patch.chdir(tmp_path)
            model = on_own_disk(program, tmp_path / "plain")
        torch.testing.assert_close(published("shared"), published("plain"), rtol=0, atol=1e-5)
        torch.testing.assert_close(dict(run.weights()), dict(model.state_dict()), rtol=0, atol=1e-5)

    return compare


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("program", ["with_trainer", "with_accelerate", "with_lightning"])
def test_guarded_code_and_the_last_lines_give_one_processs_results(compare, program, way):
    compare(program, way)


@pytest.mark.parametrize("way", ["turns", "pipeline"])
def test_the_model_is_uploaded_once_with_or_without_a_guard(compare, way, tmp_path):
    compare("uploads", way)
    assert (tmp_path / "shared/1/finished").exists()


def test_lightning_resumes_from_a_file_that_only_machine_0_finds(compare):
    compare("with_lightning", "turns")
    compare("lightning_continued", "turns")


def test_machine_0_trains_a_further_phase_alone(compare):
    compare("trains_again", "turns")


def test_a_pipeline_cannot_train_on_and_names_the_failure(compare):
    with pytest.raises(TrainError, match="machine 1 has raised FileNotFoundError"):
        compare("trains_again", "pipeline")
