"""A plain PyTorch loop. It calls `worker.prepare` under paceline, and wraps its model itself under DDP."""

import contextlib
import statistics

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from tqdm.auto import tqdm  # type: ignore[import-untyped]

from benchmarks.paced.workload import MAX_GRADIENT_NORM, Batch, StepReport, Workload


def train(
    workload: Workload, model: nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader[Batch], is_main: bool
) -> StepReport:
    report = StepReport()
    progress = tqdm(total=workload.steps, disable=not is_main)
    losses: list[float] = []
    model.train()
    report.begin()
    for index, batch in enumerate(loader, 1):
        ends_step = index % workload.passes == 0
        with contextlib.ExitStack() as stack:
            if isinstance(model, DistributedDataParallel) and not ends_step:
                stack.enter_context(model.no_sync())
            loss = model(**batch)["loss"]
            (loss / workload.passes).backward()
        losses.append(loss.item())
        progress.set_postfix(loss=losses[-1], mean_loss=statistics.fmean(losses))

        if ends_step:
            gradient_norm = nn.utils.clip_grad_norm_(model.parameters(), MAX_GRADIENT_NORM)
            optimizer.step()
            optimizer.zero_grad()
            step = index // workload.passes
            report.losses.append(statistics.fmean(losses[-workload.passes :]))
            report.gradient_norms.append(gradient_norm.item())
            if is_main:
                print(f"step {step}: loss {report.losses[-1]:.4f}")
            progress.update()
            report.end_step()
            if step == workload.steps:
                break
    progress.close()
    return report


@torch.no_grad()
def evaluate(model: nn.Module, loader: DataLoader[Batch]) -> torch.Tensor:
    """Return the mean loss of the loader's batches."""
    model.eval()
    return torch.stack([model(**batch)["loss"] for batch in loader]).mean()


def in_one_process(workload: Workload) -> None:
    report = train(workload, workload.model, workload.optimizer(), workload.train_loader(), is_main=True)
    print(f"evaluation: loss {evaluate(workload.model, workload.eval_loader()).item():.4f}")
    report.write()


def under_paceline(workload: Workload) -> None:
    import paceline  # The other sides must not pay for this import.

    worker = paceline.join()
    model, optimizer, loader = worker.prepare(workload.model, workload.optimizer(), workload.train_loader())
    report = train(workload, model, optimizer, loader, is_main=worker.rank == 0)
    with worker.evaluate():
        print(f"evaluation: loss {evaluate(model, workload.eval_loader()).item():.4f}")
    report.write()


def under_ddp(workload: Workload) -> None:
    dist.init_process_group("gloo")
    is_main = dist.get_rank() == 0
    model = DistributedDataParallel(workload.model, bucket_cap_mb=workload.bucket_mb, forward_sync_buffers=False)
    workload.register_ddp_hook(model)
    train_loader = DataLoader(workload.train_set, workload.rows, sampler=DistributedSampler(workload.train_set))
    report = train(workload, model, workload.optimizer(), train_loader, is_main)

    eval_sampler = DistributedSampler[Batch](workload.eval_set, shuffle=False)
    eval_loss = evaluate(model, DataLoader(workload.eval_set, workload.rows, sampler=eval_sampler))
    dist.all_reduce(eval_loss)
    if is_main:
        print(f"evaluation: loss {eval_loss.item() / dist.get_world_size():.4f}")
    report.write()
    dist.destroy_process_group()


def main() -> None:
    workload = Workload()
    programs = {"plain": in_one_process, "paceline": under_paceline, "ddp": under_ddp}
    programs[workload.mode](workload)


if __name__ == "__main__":
    main()
