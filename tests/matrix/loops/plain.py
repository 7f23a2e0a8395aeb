"""The script as a hand-written PyTorch loop."""

from tests.matrix import idioms  # noqa: F401
from tests.matrix.script import Script


def train(worker):
    run = Script(worker)
    run.model, *run.optimizers, run.loader = worker.prepare(run.model, *run.optimizers, run.loader)
    run.scheduler = run.ask("scheduler")
    loop(run)


def loop(run):
    run.call("start")
    for epoch in run.ask("epochs"):
        run.epoch = epoch
        run.call("before_epoch")
        for index, batch in enumerate(run.loader):
            run.index = index
            run.begin_step()
            run.ask("update", batch)
            if run.is_done:
                break
        run.call("after_epoch")
        if run.is_done:
            break
    run.finish()
