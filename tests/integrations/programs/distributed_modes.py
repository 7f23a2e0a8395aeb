"""Programs in their libraries' own distributed modes: `distributed_modes.py LIBRARY OUT`."""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def regression():
    torch.manual_seed(0)
    inputs = torch.randn(50, 8)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1))
    loader = DataLoader(TensorDataset(inputs, inputs[:, :1].sin()), batch_size=4, shuffle=True)
    return model, torch.optim.AdamW(model.parameters(), 0.01), loader


def with_fabric(out):
    from lightning import Fabric

    if "LT_CLI_USED" in os.environ:  # `fabric run` gives the settings.
        fabric = Fabric()
    else:
        devices = int(os.environ["LOCAL_WORLD_SIZE"])
        nodes = int(os.environ["WORLD_SIZE"]) // devices
        fabric = Fabric(accelerator="cpu", strategy="ddp", devices=devices, num_nodes=nodes)
        fabric.launch()
    model, optimizer, loader = regression()
    model, optimizer = fabric.setup(model, optimizer)
    for x, y in fabric.setup_dataloaders(loader):
        loss = nn.functional.mse_loss(model(x), y)
        fabric.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    fabric.save(fabric.broadcast(out), {"model": model, "loss": fabric.all_reduce(loss.detach())})


def with_accelerate(out):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model, optimizer, loader = accelerator.prepare(*regression())
    seen = []
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
        seen.append(accelerator.gather_for_metrics(y))
    assert (accelerator.num_processes, len(torch.cat(seen))) == (2, 50)
    accelerator.save({"model": accelerator.get_state_dict(model), "seen": torch.cat(seen)}, out)


def with_trainer(out):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    torch.manual_seed(0)
    config = GPT2Config(vocab_size=50, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(50, (42, 12))]
    arguments = TrainingArguments(
        "out", per_device_train_batch_size=4, num_train_epochs=1, learning_rate=0.01, use_cpu=True, report_to="none"
    )
    trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=rows, eval_dataset=rows[:9])
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]
    assert arguments.world_size == 2
    if trainer.is_world_process_zero():
        torch.save({"model": trainer.model.state_dict(), "loss": loss}, out)


if __name__ == "__main__":
    globals()[f"with_{sys.argv[1]}"](sys.argv[2])
    if "GLOO_SOCKET_IFNAME" in os.environ:  # Real Gloo sometimes aborts while Python exits.
        torch.distributed.barrier()
        os._exit(0)
