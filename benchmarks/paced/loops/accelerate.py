"""A loop that is written with accelerate, in the manner of the `no_trainer` examples of transformers."""

import statistics

import torch
from accelerate import Accelerator, DistributedDataParallelKwargs
from tqdm.auto import tqdm  # type: ignore[import-untyped]

from benchmarks.paced.workload import MAX_GRADIENT_NORM, StepReport, Workload


def main() -> None:
    workload = Workload()
    ddp_options = DistributedDataParallelKwargs(bucket_cap_mb=workload.bucket_mb, broadcast_buffers=False)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=workload.passes, kwargs_handlers=[ddp_options])
    model, optimizer, train_loader, eval_loader = accelerator.prepare(
        workload.model, workload.optimizer(), workload.train_loader(), workload.eval_loader()
    )
    workload.register_ddp_hook(model)

    report = StepReport()
    progress = tqdm(total=workload.steps, disable=not accelerator.is_main_process)
    losses: list[float] = []
    completed_steps = 0
    model.train()
    report.begin()
    for batch in train_loader:
        with accelerator.accumulate(model):
            loss = model(**batch)["loss"]
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                gradient_norm = accelerator.clip_grad_norm_(model.parameters(), MAX_GRADIENT_NORM)
            optimizer.step()
            optimizer.zero_grad()
        losses.append(loss.detach().item())
        progress.set_postfix(loss=losses[-1], mean_loss=statistics.fmean(losses))

        if accelerator.sync_gradients:
            completed_steps += 1
            report.losses.append(statistics.fmean(losses[-workload.passes :]))
            report.gradient_norms.append(gradient_norm.item())
            accelerator.print(f"step {completed_steps}: loss {report.losses[-1]:.4f}")
            progress.update()
            report.end_step()
            if completed_steps == workload.steps:
                break
    progress.close()

    model.eval()
    eval_losses = []
    for batch in eval_loader:
        with torch.no_grad():
            loss = model(**batch)["loss"]
        eval_losses.append(accelerator.gather_for_metrics(loss.repeat(len(batch["labels"]))))
    accelerator.print(f"evaluation: loss {torch.cat(eval_losses).mean().item():.4f}")
    report.write()
    accelerator.end_training()


if __name__ == "__main__":
    main()
