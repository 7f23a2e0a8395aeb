"""Load a Llama, train it and save it: `large_model.py LIBRARY LOADING OUT [CHECKPOINT]`.

It runs on the test device if the process has one. `OUT/result.json` gets what it computes before and after training.
"""

import json
import sys
from pathlib import Path

import torch
import transformers
from torch.utils.data import DataLoader

DEVICE = torch.device("fake:0" if hasattr(torch, "fake") else "cpu")
ROWS = torch.randint(2, 32, (8, 4), generator=torch.Generator().manual_seed(0))


def load(loading):
    options = {"use_kernels": False}  # The Hub's kernels refuse the test device.
    if "auto" in loading:
        options["device_map"] = "auto"
    if "zero" in loading:
        options["device_map"] = {"": "cpu" if DEVICE.type == "cpu" else 0}
    if "4bit" in loading:
        options["quantization_config"] = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model = transformers.AutoModelForCausalLM.from_pretrained("large", attn_implementation="eager", **options)
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):  # On some CPUs, an evaluation would repack the weights.
            layer.support_avx512bf16_for_cpu = False
    if "moved" in loading:
        model.to(DEVICE)
    if "full" in loading:
        return model
    import peft

    peft.peft_model.infer_device = lambda: "cpu"  # safetensors cannot read onto the test device.
    if "4bit" in loading:
        model = peft.prepare_model_for_kbit_training(model)
    torch.manual_seed(0)
    return peft.get_peft_model(model, peft.LoraConfig(r=1, target_modules=["v_proj"], task_type="CAUSAL_LM"))


def adam(model):
    return torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=1e-3, eps=1e-3)


def arguments(kind, out, **more):
    return kind(
        out,
        per_device_train_batch_size=2,
        num_train_epochs=1,
        learning_rate=1e-3,
        adam_epsilon=1e-3,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        load_best_model_at_end=True,
        bf16=False,
        dataloader_pin_memory=False,
        report_to="none",
        **more,
    )


def run_trainer(trainer, checkpoint):
    model = trainer.model
    assert model.device == DEVICE
    before = trainer.evaluate()["eval_loss"]
    words = model.generate(input_ids=ROWS[:1].to(model.device), max_new_tokens=2, do_sample=False)
    trainer.train(resume_from_checkpoint=checkpoint)
    trainer.save_model()
    return [before, *words[0].tolist(), trainer.evaluate()["eval_loss"]]


def with_trainer(loading, out, checkpoint=None):
    model = load(loading)
    rows = [{"input_ids": each, "labels": each} for each in ROWS]
    args = arguments(transformers.TrainingArguments, out)
    return run_trainer(transformers.Trainer(model, args, train_dataset=rows, eval_dataset=rows[:2]), checkpoint)


def with_trl(loading, out, checkpoint=None):
    import datasets
    import trl

    model = load(loading)
    rows = datasets.Dataset.from_dict({"input_ids": ROWS.tolist()})
    trainer = trl.SFTTrainer(model, arguments(trl.SFTConfig, out), train_dataset=rows, eval_dataset=rows.take(2))
    return run_trainer(trainer, checkpoint)


def with_accelerate(loading, out, checkpoint=None):
    import accelerate

    accelerator = accelerate.Accelerator()
    model = load(loading)
    model, optimizer, loader = accelerator.prepare(model, adam(model), DataLoader(ROWS[:4], 2))
    if checkpoint:
        accelerator.load_state(checkpoint)
    model.train()
    for epoch in range(bool(checkpoint), 2):
        for rows in loader:
            loss = model(input_ids=rows, labels=rows, use_cache=False).loss
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        if not epoch:
            accelerator.save_state(f"{out}/checkpoint-2")
    accelerator.unwrap_model(model).save_pretrained(out)
    return [loss.item()]


def with_lightning(loading, out, checkpoint=None):
    import lightning

    from tests.integrations.programs.fake_lightning import FakeAccelerator

    class Tuner(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = load(loading).train()

        def training_step(self, rows):
            assert self.device == DEVICE
            return self.model(input_ids=rows, labels=rows, use_cache=False).loss

        def validation_step(self, rows):
            self.log("loss", self.training_step(rows))

        def configure_optimizers(self):
            return adam(self)

    tuner = Tuner()
    saving = lightning.pytorch.callbacks.ModelCheckpoint(
        out, "checkpoint-{step}", save_top_k=-1, auto_insert_metric_name=False
    )
    accelerator = "cpu" if DEVICE.type == "cpu" else FakeAccelerator()
    trainer = lightning.Trainer(accelerator=accelerator, max_epochs=2, logger=False, callbacks=[saving])
    held_out = DataLoader(ROWS[:2], 2)
    before = trainer.validate(tuner, held_out)[0]["loss"]
    trainer.fit(tuner, DataLoader(ROWS[:4], 2), ckpt_path=checkpoint and f"{checkpoint}.ckpt")
    tuner.model.save_pretrained(out)
    return [before, trainer.validate(tuner, held_out)[0]["loss"]]


if __name__ == "__main__":
    result = globals()[f"with_{sys.argv[1]}"](*sys.argv[2:])
    Path(sys.argv[3], "result.json").write_text(json.dumps(result))
