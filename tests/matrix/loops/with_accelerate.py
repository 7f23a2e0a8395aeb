"""The script as an accelerate loop."""

import accelerate

from paceline.integrations.huggingface import Accelerator
from tests.matrix.loops import OneProcess
from tests.matrix.loops.plain import loop
from tests.matrix.script import Script


def train(worker):
    run = Script(worker)
    cpu = run.device.type == "cpu"
    accelerator = accelerate.Accelerator(cpu=cpu) if isinstance(worker, OneProcess) else Accelerator(worker, cpu=cpu)
    run.model, *run.optimizers, run.loader = accelerator.prepare(run.model, *run.optimizers, run.loader)
    run.scheduler = run.ask("scheduler")
    run.backward = accelerator.backward
    if isinstance(worker, OneProcess):
        worker.prepare(run.model)
    loop(run)
