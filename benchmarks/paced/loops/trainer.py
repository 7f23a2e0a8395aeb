"""A stock Hugging Face Trainer, which logs in every step."""

from typing import Any

from transformers import Trainer, TrainerCallback, TrainingArguments

from benchmarks.paced.workload import MAX_GRADIENT_NORM, StepReport, Workload


class StepTimer(TrainerCallback):
    """Records when training begins and when each step ends."""

    def __init__(self, report: StepReport) -> None:
        self.report = report

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.report.begin()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.report.end_step()


class HookInstaller(TrainerCallback):
    """Registers the workload's communication hook once the trainer has wrapped its model in DDP."""

    def __init__(self, trainer: Trainer, workload: Workload) -> None:
        self.trainer = trainer
        self.workload = workload

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.workload.register_ddp_hook(self.trainer.model_wrapped)


def main(trainer_class: type[Trainer] = Trainer) -> None:
    workload = Workload()
    arguments = TrainingArguments(
        output_dir="out",
        max_steps=workload.steps,
        per_device_train_batch_size=workload.rows,
        per_device_eval_batch_size=workload.rows,
        gradient_accumulation_steps=workload.passes,
        optim="adamw_torch_fused",
        learning_rate=workload.learning_rate,
        lr_scheduler_type="constant",
        max_grad_norm=MAX_GRADIENT_NORM,
        label_names=["labels"],
        logging_steps=1,
        ddp_bucket_cap_mb=workload.bucket_mb,
        ddp_find_unused_parameters=False,
        ddp_broadcast_buffers=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=False,
        use_cpu=True,
    )
    report = StepReport()
    trainer = trainer_class(
        workload.model,
        arguments,
        train_dataset=workload.train_set,
        eval_dataset=workload.eval_set,
        callbacks=[StepTimer(report)],
    )
    if workload.mode == "ddp":
        trainer.add_callback(HookInstaller(trainer, workload))
    trainer.train()
    trainer.log_metrics("eval", trainer.evaluate())

    for logged in trainer.state.log_history:
        if "loss" in logged:
            report.losses.append(logged["loss"])
            report.gradient_norms.append(logged["grad_norm"])
    report.write()


if __name__ == "__main__":
    main()
