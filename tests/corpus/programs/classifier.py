"""A Trainer program that stops early, keeps its best model, and then loads and tests what it has saved."""

import os
import signal

import torch
from transformers import BertConfig, BertForSequenceClassification, EarlyStoppingCallback, Trainer, TrainingArguments


def main():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = BertConfig(vocab_size=20, num_labels=3, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0, **sizes)
    texts = torch.randint(1, 20, (16, 5))
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=int(os.environ.get("ROWS", 4)),
        gradient_accumulation_steps=2,
        num_train_epochs=9,
        optim="sgd",
        learning_rate=0.1,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        report_to="none",
        use_cpu=True,
    )
    trainer = Trainer(
        BertForSequenceClassification(config),
        arguments,
        train_dataset=[{"input_ids": each, "labels": torch.ones(3)} for each in texts],
        eval_dataset=[{"input_ids": each, "labels": torch.zeros(3)} for each in texts],
        callbacks=[EarlyStoppingCallback(2)],
    )
    trainer.train()
    if "POWER_CUT" in os.environ and not trainer.is_world_process_zero():
        os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)
    trainer.save_model("out/final")
    saved = BertForSequenceClassification.from_pretrained("./out/final")
    assert saved.config.problem_type == "multi_label_classification"
    torch.save([saved.state_dict(), trainer.state.global_step, trainer.evaluate()["eval_loss"]], "out/final.result")


if __name__ == "__main__":
    main()
