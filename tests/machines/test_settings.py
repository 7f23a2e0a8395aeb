"""Under `machines`, every job key acts, is refused, or makes the run say in one line that it does not act.

A new key fails `test_every_key_is_classified` until one of the tables below has it.
"""

import contextlib
import dataclasses
import importlib
import json
import logging
import shutil
import sys
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline import job as jobs
from paceline.config.parallel import Parallel
from paceline.config.server_placement import Servers
from paceline.errors import JobError, ScriptError
from paceline.job import Job
from paceline.machines.choice import measurement
from paceline.machines.model import MachinesModel
from paceline.run.launcher import modes
from paceline.utils.log import notice
from tests.machines import script, tour
from tests.machines.choosing import LeftOut, Machine
from tests.support.ranks import run_ranks
from tests.support.said import warnings_in

REFUSED = [
    ("ddp", {"ddp": True, "command": ["train.py"]}),
    ("max_restarts", {"max_restarts": 1}),
    ("autotune", {"autotune": True, "cuts": "1"}),
    ("codec", {"codec": "topk:1%"}),
    ("codec", {"codec": "int4", "cuts": "1"}),
    ("codec_down", {"codec_down": "int8"}),
    ("overlap", {"overlap": "full"}),
    ("via", {"via": "gossip"}),
    ("via", {"via": "shared"}),
    ("servers.placement", {"servers": "colocated"}),
    ("parallel.fsdp", {"fsdp": 2}),
    ("parallel.tensor", {"tensor": 2}),
]

NEED_WORKERS = [
    ("every", {"every": 8}),
    ("every", {"every": "auto"}),
    ("outer", {"outer": "nesterov"}),
    ("parts", {"every": 8, "parts": 2}),
    ("delay", {"every": 8, "delay": 1}),
    ("mix", {"every": 8, "mix": 0.5}),
    ("when", {"when": "ssp:3"}),
    ("assignment", {"assignment": "dynamic"}),
    ("merge", {"merge": "radial"}),
    ("via", {"via": "allreduce"}),
    ("scheduler_steps", {"scheduler_steps": "per_worker"}),
    ("on_failure", {"on_failure": "continue"}),
    ("servers.count", {"servers": 2}),
    ("piece_bytes", {"piece_bytes": 1000}),
    ("lanes", {"link": "tcp", "lanes": 2}),
    ("overlap", {"overlap": "none"}),
    ("link", {"link": "unix"}),
    ("link_bits_per_s", {"link_bits_per_s": 1e9}),
    ("parallel.tensor_plan", {"tensor_plan": {"up": "colwise"}}),
]

REFUSED_IN_A_STEP = {"accumulate", "parallel.micro_batches"}
SAID_FOR_A_WAY = {"codec", "parallel.replicate"}

SEEN_IN_A_RUN = {
    "script": lambda run, seen: seen["steps"] > 0,
    "machines": lambda run, seen: len(list(run.folder.parent.glob("seen-*"))) == 2,
    "argv": lambda run, seen: seen["argv"] == ["--flag"],
    "args": lambda run, seen: seen["args"] == {"key": 1},
    "seed": lambda run, seen: seen["seed"] == 7,
    "threads": lambda run, seen: seen["threads"] == 3,
    "batch_size": lambda run, seen: seen["rows"] == 3,
    "accumulate": lambda run, seen: seen["steps"] == 3,  # The fourth is not finite.
    "precision": lambda run, seen: seen["dtypes"] == ["torch.bfloat16"],
    "recompute": lambda run, seen: seen["block_calls"] > seen["other_calls"],
    "parallel.blocks": lambda run, seen: seen["other_calls"] < seen["block_calls"],
    "parallel.turns": lambda run, seen: seen["way"] == ["turns", [1.0, 1.0]],
    "patch_torch": lambda run, seen: not seen["is_patched"],
    "on_nan": lambda run, seen: all(each.isfinite().all() for each in run.weights().values()),
    "slow": lambda run, seen: seen["longest_step_s"] >= 0.2,
    "name": lambda run, seen: run.folder.name == "named",
    "runs": lambda run, seen: run.folder.parent.name == "place",
    "save_every": lambda run, seen: any(run.folder.glob("cuts/*/manifest.json")),
    "keep": lambda run, seen: len(list(run.folder.glob("cuts/*/manifest.json"))) == 1,
}
"""For each key, what its value in the fixture `observed` brings about."""

SEEN_ELSEWHERE = {
    "workers": "machines.test_training:test_launched_machines_equal_one_process",
    "network": "machines.test_training:test_launched_machines_equal_one_process",
    "parallel.pipeline": "machines.test_training:test_launched_machines_equal_one_process",
    "listen": "machines.test_training:test_two_hosts_equal_one_process_with_one_open_port",
    "tls": "machines.test_training:test_two_hosts_equal_one_process_with_one_open_port",
    "codec": "machines.test_pipeline:test_int8_compresses_training_but_not_evaluation",
    "on_failure": "machines.test_recovery:test_launched_machines_restart_from_a_checkpoint_when_one_is_killed",
    "reconnect_s": "machines.test_recovery:test_losing_a_machine_without_checkpoints_says_how_to_survive_it",
    "lease_s": "machines.test_hub:test_a_launched_machine_pauses_the_run_if_it_hangs_but_not_if_it_dies",
    "on_mismatch": "machines.test_joining:test_a_machine_with_other_data_or_code_is_refused_alone",
    "command": "run.test_run_command:test_a_killed_training_process_is_replaced",
    "parallel.automatic": "machines.test_settings:test_a_way_without_stages_names_the_settings_that_need_them",
    "parallel.shares": "machines.test_settings:test_a_stored_run_resumes_with_a_setting_without_effect",
    "parallel.cuts": "machines.test_settings:test_the_keys_of_a_pipeline_shape_it",
    "parallel.micro_batches": "machines.test_settings:test_the_keys_of_a_pipeline_shape_it",
    "parallel.schedule": "machines.test_settings:test_the_keys_of_a_pipeline_shape_it",
    "fewest_machines": "machines.test_range:test_a_survivor_with_all_weights_repeats_only_the_current_step",
    "replicas": "machines.test_settings:test_replicas_save_without_save_every",
    "copy_base": "integrations.test_pretrained_base:test_a_run_that_never_copies_stores_an_adapter",
}
"""The test that runs machines with the key, or with the behaviour that it selects."""

OF_THE_LAUNCHER = {
    "most_workers", "start_s", "stop_s", "host", "port", "advertise", "servers.hosts", "log_with", "offer_project",
    "hosts", "remote_python", "remote_folder", "remote_devices", "send", "accept_changes", "env",
}  # fmt: skip
"""The launcher and server 0 carry these out in the same code for machines as for workers, whose tests cover them."""


def test_every_key_is_classified():
    nested = {"parallel": Parallel, "servers": Servers}
    keys = {field.name for field in dataclasses.fields(Job)} - nested.keys()
    keys |= {f"{name}.{field.name}" for name, kind in nested.items() for field in dataclasses.fields(kind)}
    classified = {key for key, _ in REFUSED + NEED_WORKERS} | REFUSED_IN_A_STEP | SAID_FOR_A_WAY
    assert keys == classified | SEEN_IN_A_RUN.keys() | SEEN_ELSEWHERE.keys() | OF_THE_LAUNCHER


def test_the_named_tests_exist():
    for place in SEEN_ELSEWHERE.values():
        module, function = place.split(":")
        assert f"def {function}(" in Path(importlib.util.find_spec(f"tests.{module}").origin).read_text()


@pytest.mark.parametrize(("key", "settings"), REFUSED)
def test_a_setting_without_meaning_is_refused(key, settings):
    with pytest.raises(JobError, match="preset" if key == "autotune" else key.removeprefix("parallel.").split(".")[0]):
        jobs.job(machines=2, **settings)


@pytest.mark.parametrize(("key", "settings"), NEED_WORKERS)
def test_a_setting_of_workers_is_refused_with_their_command(key, settings, tmp_path):
    name = key.removesuffix(".count").removeprefix("parallel.")
    with pytest.raises(JobError, match=f"{name} = .* workers") as raised:
        paceline.launch(script.train, machines=2, runs=str(tmp_path), **settings)
    assert "--workers 2 " in raised.value.fix
    assert not list(tmp_path.iterdir())


def test_restarting_without_checkpoints_is_refused_unless_the_run_resumes(tmp_path):
    job = jobs.job(machines=2, on_failure="restart")
    with pytest.raises(JobError, match="set save_every"):
        modes.check(job)
    modes.check(job, resume=tmp_path)


@pytest.mark.parametrize("settings", [{}, {"on_failure": "restart", "save_every": 5}, {"workers": 2, "every": 8}])
def test_settings_that_act_are_accepted(settings):
    modes.check(jobs.job(machines=2, **settings))


@pytest.mark.parametrize("key", ["accumulate", "micro_batches"])
def test_a_setting_that_needs_a_call_is_refused_in_the_first_step(key, tmp_path):
    with pytest.raises(ScriptError, match=f"{key} = 2 has no effect"):
        paceline.launch(script.train, machines=2, shares="1,1", threads=1, runs=str(tmp_path), **{key: 2})


def test_a_stored_run_resumes_with_a_setting_without_effect(tmp_path, capfd):
    settings = {"shares": "1,1", "replicate": "norm", "save_every": 1, "keep": 100}
    run = paceline.launch(script.train, machines=2, threads=1, runs=str(tmp_path), **settings)
    assert sum("replicate has no effect" in line for line in warnings_in(capfd.readouterr().err)) == 1
    expected = run.weights()
    stored = run.folder / "job.toml"
    stored.write_text(jobs.to_toml(jobs.job(run.job, accumulate=2, micro_batches=2)))
    for later in sorted(run.folder.glob("cuts/*"), key=lambda folder: int(folder.name))[2:]:
        shutil.rmtree(later)
    torch.testing.assert_close(paceline.launch(script.train, resume=run.folder).weights(), expected)


def test_a_way_without_stages_names_the_settings_that_need_them():
    def rank(mesh):
        def on_leaving(machines):
            if mesh.rank in machines:
                raise LeftOut

        job = jobs.job(machines=2, codec="int8", replicate="norm")
        measurement.MAX_REPEATS = 1
        measurement.measure_links = tour.equal_links(0.0, 1e12)
        mesh.parallel = job.parallel
        mesh.on_leaving = on_leaving
        tour.follow([tour.EVERY_WAY[index] for index in (1, 0, 2, 4)])
        notice.cache_clear()
        logging.getLogger("paceline").addHandler(machine := Machine(mesh))
        torch.manual_seed(0)
        machine.model = model = script.Model()
        machine.split = MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job)
        said = {}
        with contextlib.suppress(LeftOut):
            for _ in range(12):
                for ids in torch.randint(1, script.VOCABULARY, (2, 4, script.LENGTH)):
                    model(ids).loss.backward()
                said[machine.split.adaptive.way.kind] = [line for line in machine.lines if "has no effect" in line]
                machine.step()
        return said

    said = run_ranks({"pipeline": 2}, rank, links=True)[0]
    assert {kind: len(lines) for kind, lines in said.items()} == {"pipeline": 0, "divided": 1, "turns": 2, "alone": 3}
    assert said["turns"][1].startswith("parallel.replicate has no effect among the machines with passes in turn")


def test_the_keys_of_a_pipeline_shape_it():
    def rank(mesh):
        job = jobs.job(machines=2, cuts=[1, 2, 3], micro_batches=2, schedule="interleaved")
        mesh.parallel = job.parallel
        torch.manual_seed(0)
        model = script.Model()
        split = MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job)
        ids = torch.randint(1, script.VOCABULARY, (8, script.LENGTH))
        model(ids).loss.backward()
        split.finish_gradients()
        return [block in split.pipeline.local_blocks for block in model.blocks], split.pipeline.micro_batches

    first, second = run_ranks({"pipeline": 2}, rank, links=True)
    assert (first, second) == (([True, False, True, False], 2), ([False, True, False, True], 2))


def test_replicas_save_without_save_every(tmp_path):
    run = paceline.launch(script.train, machines=2, pipeline=2, replicas=1, threads=1, runs=str(tmp_path))
    assert any(run.folder.glob("cuts/*/manifest.json"))


CALLS = {"block": 0, "other": 0}
DTYPES = set()


class Counted(nn.Linear):
    def __init__(self, kind):
        super().__init__(4, 4)
        self.kind = kind

    def forward(self, x):
        CALLS[self.kind] += 1
        output = super().forward(x)
        DTYPES.add(str(output.dtype))
        return output.tanh()


def observe(worker):
    """Train on eight batches, of which one is not finite, and write down what the script has seen."""
    seen = {"argv": sys.argv[1:], "args": dict(worker.args), "seed": torch.initial_seed(), "longest_step_s": 0.0}
    model = nn.Sequential(Counted("other"), Counted("block"))
    data = torch.ones(24, 4)
    data[-1] = torch.nan
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(data, 12))
    for x in loader:
        with worker.accumulate():
            model(x).float().mean().backward()
            time.sleep(0.05)
            began_s = time.monotonic()
            optimizer.step()
            seen["longest_step_s"] = max(seen["longest_step_s"], time.monotonic() - began_s)
            optimizer.zero_grad()
    seen |= {"rows": len(x), "steps": worker.version, "threads": torch.get_num_threads(), "dtypes": sorted(DTYPES)}
    seen |= {f"{kind}_calls": count for kind, count in CALLS.items()}
    way = worker._stepper.split.adaptive.way
    seen["way"] = way.kind, way.shares
    seen["is_patched"] = hasattr(torch.save, "__wrapped__")
    Path(worker.job.runs, f"seen-{worker.process_rank}").write_text(json.dumps(seen))


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    place = tmp_path_factory.mktemp("settings") / "place"
    settings = {"argv": ["--flag"], "args": {"key": 1}, "seed": 7, "threads": 3, "batch_size": 3, "accumulate": 2}
    settings |= {"precision": "bf16", "recompute": 1, "blocks": "1", "turns": "1,1", "patch_torch": False}
    settings |= {"on_nan": "skip", "slow": {0: 6}, "name": "named", "runs": str(place), "save_every": 1, "keep": 1}
    run = paceline.launch(observe, machines=2, **settings)
    return run, json.loads((place / "seen-0").read_text())


def test_the_other_settings_act(observed):
    assert [key for key, has_acted in SEEN_IN_A_RUN.items() if not has_acted(*observed)] == [], observed[1]
