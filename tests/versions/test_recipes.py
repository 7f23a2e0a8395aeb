"""Plain loops, split models, a federation and a resume, with the installed package."""

import re
import shutil
import sys
import sysconfig
import tomllib
from pathlib import Path

import loop
import pytest
import torch

import paceline
from paceline.links.transport import shared_memory
from paceline.utils import libraries, torch_private

ROOT = Path(__file__).parents[2]
HALF = {"batch": loop.BATCH // 2}


def launch(folder, **settings):
    return paceline.launch(loop.train, runs=folder, threads=1, lease_s=1000, progress=False, **settings)


def assert_one_process(run, tolerance=1e-5):
    torch.testing.assert_close(dict(run.weights()), dict(loop.train().state_dict()), rtol=0, atol=tolerance)


def blocks(page, language):
    return re.findall(rf"```{language}[^\n]*\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


@pytest.mark.oldest
def test_paceline_is_installed_beside_the_oldest_pytorch():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    major, minor = libraries.TORCH.oldest
    assert f"torch>={major}.{minor}" in project["dependencies"]
    assert torch.__version__.startswith(f"{major}.{minor}.")
    assert Path(paceline.__file__).is_relative_to(sysconfig.get_path("purelib"))


def test_the_environment_is_the_declared_one():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert f"Programming Language :: Python :: {sysconfig.get_python_version()}" in project["classifiers"]
    assert shared_memory.is_available() or sys.platform != "linux"
    assert torch_private.missing_names() == []


def test_the_loop_of_the_guide(shell):
    (shell.folder / "train.py").write_text(blocks("docs/guides/training-loop.md", "python")[0])
    output = shell.run("paceline train train.py:train --workers 2 --preset auto")
    assert int(re.findall(r"accuracy (\d+)%", output)[-1]) > 50  # Guessing gives 12%.
    (folder,) = (shell.folder / "runs").iterdir()
    assert folder.name in shell.run(f"paceline watch {folder}")


@pytest.mark.parametrize(
    "settings",
    [
        {"workers": 2, "args": HALF},
        {"workers": 2, "args": HALF, "via": "allreduce"},
        {"workers": 1, "args": HALF, "parallel": {"fsdp": 2}},
        {"workers": 1, "parallel": {"pipeline": 2, "micro_batches": 8}, "recompute": True},
        {"machines": 2},
        {"machines": 2, "shares": (1, 1)},
    ],
    ids=str,
)
def test_a_launch_equals_one_process(settings, tmp_path):
    assert_one_process(launch(tmp_path, **settings))


def test_a_pipeline_in_bf16(tmp_path):
    split = {"pipeline": 2, "micro_batches": 8}
    assert_one_process(launch(tmp_path, workers=1, parallel=split, precision="bf16", recompute=True), 0.05)


def test_a_failed_run_resumes(tmp_path):
    with pytest.raises(paceline.PacelineError, match="the power has failed"):
        launch(tmp_path, name="r", workers=2, save_every=3, on_failure="stop", args=HALF | {"fails_in": 2})
    resumed = paceline.launch(loop.train, resume=tmp_path / "r", args=HALF | {"fails_in": -1}, progress=False)
    assert_one_process(resumed)


def test_workers_join_a_server(shell):
    shutil.copy(loop.__file__, shell.folder)
    assert_one_process(paceline.Run(shell.serve_and_join(f"loop.py:train --workers 2 --args.batch {HALF['batch']}")))


def test_a_torchrun_program_gets_the_results_of_gloo(shell):
    program = ROOT / "tests/ddp/programs/train.py"
    shell.run(f"paceline run --ddp --workers 2 -- python {program} found.pt")
    torchrun = "python -m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    shell.finish(shell.start(f"{torchrun} {program} expected.pt", GLOO_SOCKET_IFNAME="lo"))
    found, expected = (torch.load(shell.folder / name) for name in ("found.pt", "expected.pt"))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)


def test_check_accepts_the_loop(shell):
    shutil.copy(loop.__file__, shell.folder)
    assert "No fault was found." in shell.run("paceline check loop.py:train")


def test_compare_emulates_a_link(shell):
    shutil.copy(loop.__file__, shell.folder)
    flags = "--workers 2 --threads 1 --network 100mbit --preset auto --baseline"
    assert "one worker" in shell.run(f"paceline compare loop.py:train {flags}")


def test_sites_end_with_the_weights_of_their_simulation(shell):
    script, tables, *_ = blocks("docs/guides/federated.md", "python")
    # A real site shuffles with a seed of its own.
    (shell.folder / "train.py").write_text(script.replace("shuffle=True", "shuffle=False"))
    (shell.folder / "tables.py").write_text(tables)
    shell.run("python tables.py")
    (shell.folder / "east.csv").unlink()
    shell.run("paceline federate simulate train.py --data *.csv --rounds 2 --name simulated")
    server = shell.start("paceline federate serve --sites north,south --rounds 2 --listen 127.0.0.1:0 --name served")
    sites = []
    for site in ("north", "south"):
        shell.read(key := f"runs/served/keys/{site}.key", server)
        sites.append(shell.start(f"paceline federate join train.py --key {key} --data {site}.csv"))
    for process in [*sites, server]:
        shell.finish(process)
    served, simulated = (paceline.Run(shell.folder / "runs" / name).weights() for name in ("served", "simulated"))
    torch.testing.assert_close(dict(served), dict(simulated))
