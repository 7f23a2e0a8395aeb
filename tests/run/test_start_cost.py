"""What a command must not do before it trains. No test here depends on the machine's speed."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from paceline.launching.program import channel
from paceline.launching.program.copies import SITE
from tests.run.test_run_command import LOOP, PIPELINE, assert_plain_weights, is_alive
from tests.support.deployment import wait_for
from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(600)

NEVER_TRAINS = """
import this, time
import own
time.sleep(600)
"""
CUSTOM_OPTIMIZER = """
class Descent(torch.optim.Optimizer):
    rebuild_on_servers = True

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter -= group["lr"] * parameter.grad
"""
ACCELERATE_LOOP = """
import sys, accelerate, torch

accelerator = accelerate.Accelerator(cpu=True)
model = torch.nn.Linear(4, 4)
loader = torch.utils.data.DataLoader(torch.randn(8, 4), 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
for batch in loader:
    accelerator.backward(model(batch).square().mean())
    optimizer.step()
assert "transformers" not in sys.modules

from transformers import TrainingArguments

assert TrainingArguments("out", use_cpu=True).should_save == accelerator.is_main_process
print("checked")
"""
LEFT_OPEN = """
import atexit, gc, os
atexit.register(lambda: print("collects first:", gc.isenabled()))
import loop

class Log:
    def __init__(self, name):
        self.file = os.open(f"{name}-{loop.worker.process_rank}", os.O_WRONLY | os.O_CREAT)
        self.write = os.write
        self.cycle = self

    def __del__(self):
        self.write(self.file, b"closed")

kept = Log("kept")
Log("dropped")
"""


def has_torch(process):
    return any("libtorch" in each.path for each in process.memory_maps())


@pytest.mark.skipif(sys.platform != "linux", reason="It reads memory maps.")
def test_only_the_programs_import_torch(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    (tmp_path / "slow").touch()
    with Terminal(tmp_path, f"{PIPELINE} --listen 127.0.0.1:0 --save-every 2 -- loop.py") as run:
        run.wait_for((tmp_path / "runs/r/invitation").exists)
        with Terminal(tmp_path, "paceline join") as joiner:
            run.wait_for(lambda: any(tmp_path.glob("runs/r/cuts/*/manifest*")))
            commands = [psutil.Process(each.process.pid) for each in (run, joiner)]
            processes = commands + [child for each in commands for child in each.children(recursive=True)]
            programs = {int(path.read_text()) for path in tmp_path.glob("pid-*")}
            assert {each.pid for each in processes if has_torch(each)} == programs
            (tmp_path / "slow").unlink()
            joiner.expect_exit()
        run.expect_exit()


def test_the_server_still_steps_an_optimizer_that_needs_it(tmp_path):
    (tmp_path / "descent.py").write_text("import torch" + CUSTOM_OPTIMIZER)
    loop = LOOP.replace("torch.optim.SGD", "descent.Descent").replace(", momentum=0.9", "")
    (tmp_path / "loop.py").write_text("import descent" + loop)
    assert "the servers hold the model" in execute(tmp_path, f"{PIPELINE} -- loop.py")
    assert_plain_weights(tmp_path)


@pytest.mark.parametrize("module", ["paceline.run.api.run", "paceline.integrations.workers"])
def test_joining_does_not_import_the_launcher(module):
    code = f"import sys, {module}; assert 'paceline.run.launcher.launcher' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("module", ["paceline.run.api.run", "paceline.run.launcher.launcher"])
def test_a_launcher_does_not_import_numpy(module):
    subprocess.run([sys.executable, "-c", f"import sys, {module}; assert 'numpy' not in sys.modules"], check=True)


def test_an_accelerate_loop_does_not_import_transformers(tmp_path):
    pytest.importorskip("accelerate")
    pytest.importorskip("transformers")
    (tmp_path / "loop.py").write_text(ACCELERATE_LOOP)
    execute(tmp_path, "paceline run --name r --machines 2 --shares 1,1 -- loop.py")
    for index in range(2):
        assert "checked" in (tmp_path / f"runs/r/log/program-{index}.log").read_text()


def test_the_exit_skips_a_collection_but_finalizes_the_programs_objects(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    (tmp_path / "main.py").write_text(LEFT_OPEN)
    assert "collects first: False" in execute(tmp_path, f"{PIPELINE} -- main.py")
    assert (tmp_path / "kept-0").read_text() == (tmp_path / "dropped-0").read_text() == "closed"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_copy_on_standby_imports_only_libraries_and_ends_with_the_run(tmp_path, number):
    (tmp_path / "script.py").write_text(NEVER_TRAINS)
    (tmp_path / "own.py").write_text("print('own code')")
    log = tmp_path / "runs/r/log/program-1.log"
    with Terminal(tmp_path, "paceline run --name r -- script.py", CUDA_VISIBLE_DEVICES="") as run:
        run.wait_for(lambda: "own code" in run.output and log.exists() and "Zen of Python" in log.read_text())
        children = psutil.Process(run.process.pid).children()
        first, second = [each for each in children if "script.py" in each.cmdline()]
        run.process.send_signal(number)
        run.process.wait(60)
        if is_alive(first):  # A program notices a killed run only when it joins.
            first.kill()
        assert "Traceback" not in run.output
    wait_for(lambda: not is_alive(second))
    assert "own code" not in log.read_text()


@pytest.mark.parametrize(
    ("setup", "after"), [("pass", "True False"), ("gc.disable()", "False False"), ("gc.freeze()", "True True")]
)
def test_garbage_collection_pauses_only_during_a_large_import(tmp_path, setup, after):
    (tmp_path / "peft.py").write_text("import gc; assert not gc.isenabled()")
    variables = {"PYTHONPATH": f"{SITE}:{tmp_path}", channel.FOLDER: str(tmp_path), channel.SEED: "5"}
    code = f"import gc; gc.unfreeze(); {setup}; import peft; print(gc.isenabled(), gc.get_freeze_count() > 0)"
    assert subprocess.check_output([sys.executable, "-c", code], env=os.environ | variables, text=True).strip() == after
