"""A federation fine-tunes a LoRA adapter without sending the base model."""

import peft
import torch
import transformers

from paceline.federated import messages as m
from paceline.federated.settings import Settings
from paceline.federated.simulation import simulate
from paceline.federated.site import Site
from paceline.model.serialization.weights_file import load_weights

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
