"""An ordinary Trainer program with a tiny Llama, which tests copy into a project as `train.py`.

It downloads nothing and takes no arguments. Each process that reaches its end lists the files that it has imported.
"""

import os
import sys
from pathlib import Path

import torch

if __name__ == "__main__":
    # `make test` imports this file to look for doctests, and has no Transformers.
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

    set_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=32, **sizes))
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (32, 8))]
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=4,
        max_steps=4,  # Machines begin in equal turns. After five steps, they would leave so small a model to one.
        learning_rate=0.01,
        adam_epsilon=1e-3,  # The default magnifies the rounding noise of gradients that should be 0.
        save_strategy="no",
        use_cpu=True,
        report_to="none",
    )
    trainer = Trainer(model, arguments, train_dataset=rows)
    trainer.train()
    trainer.save_model()

    imported = [f"{name} {vars(module).get('__file__')}" for name, module in sys.modules.copy().items() if module]
    Path(f"imports-{os.getpid()}.txt").write_text("\n".join(imported))
