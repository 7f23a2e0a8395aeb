"""A Trainer subclass, with a callback that keeps a log.

`STEP_S` in the environment slows it down, unless the file that `HURRY` names exists.
"""

import os
import sys
import time

import torch
from accelerate import Accelerator
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed


class OwnTrainer(Trainer):
    def training_step(self, *args, **kwargs):
        if not os.path.exists(os.environ.get("HURRY", "")):
            time.sleep(float(os.environ.get("STEP_S", 0)))
        return super().training_step(*args, **kwargs)


class Log(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if args.should_save:
            with open(f"{args.output_dir}/steps.txt", "a") as file:
                print(state.global_step, file=file)


if __name__ == "__main__":
    set_seed(3)
    Accelerator(cpu=True).print("recipes often make one to read its process_index")
    rows = [{"input_ids": each, "labels": each} for each in torch.randint(2, 32, (32, 8))]
    arguments = TrainingArguments(
        sys.argv[1],
        per_device_train_batch_size=int(sys.argv[2]),
        gradient_accumulation_steps=2,
        num_train_epochs=int(os.environ.get("EPOCHS", 2)),
        learning_rate=0.01,
        adam_epsilon=1e-3,
        eval_strategy="epoch",
        save_steps=4,
        use_cpu=True,
        report_to="none",
    )
    model = AutoModelForCausalLM.from_pretrained("base")
    trainer = OwnTrainer(model, arguments, train_dataset=rows[:24], eval_dataset=rows[24:], callbacks=[Log()])
    trainer.train()
    trainer.save_model()
