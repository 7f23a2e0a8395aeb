"""Machines that form one worker train like one process, wherever they are."""

import re
import subprocess

import pytest

import paceline
from paceline import job as jobs
from paceline.errors import JobError, ModelError
from paceline.links.emulation import namespaces
from tests.machines import script
from tests.machines.pool import Pool, assert_speaks_only_of_machines, assert_weights, launch
from tests.support.deployment import wait_for

PORT = 7000


@pytest.fixture(scope="module")
def alone():
    return script.train().state_dict()


@pytest.mark.parametrize("settings", [{"save_every": 3}, {"workers": 2}, {"machines": 3, "network": "100mbit 5ms"}])
def test_launched_machines_equal_one_process(tmp_path, alone, settings):
    assert_weights(launch(tmp_path, **settings).weights(), alone, 1e-10)


def admit_only_the_servers_port(host):
    for rule in f"1 ipproto tcp dport {PORT} lookup main", f"2 ipproto tcp sport {PORT} lookup main", "3 blackhole":
        subprocess.run(["ip", "-n", host, "rule", "add", "pref", *rule.split()], check=True, timeout=30)


@pytest.mark.skipif(bool(namespaces.why_unavailable()), reason=namespaces.why_unavailable())
@pytest.mark.parametrize(("has_firewall", "route"), [(True, "through the serving machine"), (False, "directly")])
def test_two_hosts_equal_one_process_with_one_open_port(tmp_path, alone, has_firewall, route):
    with namespaces.star(3, 100e6, [0.005] * 3) as hosts, Pool(tmp_path) as pool:
        for host in hosts if has_firewall else ():
            admit_only_the_servers_port(host)
        with namespaces.inside(hosts[0]):
            pool.serve(listen=f"{namespaces.address(0)}:{PORT}")
        assert pool.invitation.startswith("tls:")
        machines = [pool.join(host, namespace=host) for host in hosts[1:]]
        assert_weights(pool.serving.wait().weights(), alone, 1e-10)
        assert [process.wait(60) for process in machines] == [0, 0]
        assert f"reached {route}" in pool.output(hosts[1]) + pool.output(hosts[2])


def test_a_model_that_cannot_fit_is_refused_and_the_run_waits_for_larger_machines(tmp_path, alone, capfd):
    with Pool(tmp_path) as pool:
        pool.serve()
        for disk, process in {disk: pool.join(disk, "--memory", "300kB") for disk in "ab"}.items():
            assert process.wait(90) == ModelError.exit_code
            assert re.search(r"(?s)the machines lack [\d.]+ [kM]B.*has 300 kB.*add a machine", pool.output(disk))
        wait_for(lambda: "the machines lack" in (pool.folder / "events" / "server-0.jsonl").read_text())
        (broken := tmp_path / "broken.py").write_text("def train(worker): raise ValueError('a bug')")
        assert [each.wait(90) for each in [pool.join(disk, f"{broken}:train") for disk in "ab"]] == [1, 1]
        assert re.search(r"error: machine \d: ValueError: a bug", pool.output("a"))
        for disk in "ab":
            pool.join(disk, "--memory", "10MB")
        assert_weights(pool.serving.wait().weights(), alone, 1e-10)
    joined, served = capfd.readouterr()
    assert re.search("could not start: the machines lack .* Fix: .*add a machine.* The run waits", served)
    assert served.count("(CPU) has joined") >= 6
    assert_speaks_only_of_machines(joined, served)


def test_machines_sets_the_defaults_of_workers_and_pipeline(tmp_path):
    job = paceline.Job(machines=3)
    assert (job.workers, job.parallel.pipeline) == (1, 3)
    assert jobs.job(paceline.Job(), machines=2).workers == 1
    assert jobs.job(paceline.Job(workers=2), machines=2).workers == 2
    assert paceline.Job().workers == 2
    assert str(jobs.job(machines="2", cuts="3").parallel) == "pipeline=2,cuts=3"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"pipeline": 3}, "set parallel = pipeline=2"),
        ({"fsdp": 2}, "each machine runs one pipeline rank"),
        ({"codec": "int4", "cuts": [1]}, 'only by codec = "int8"'),
        ({"codec_down": "int8"}, "no server sends weights"),
        ({"servers": "colocated"}, "set servers = 1"),
        ({"machines": 0}, "machines"),
    ],
)
def test_settings_that_machines_cannot_follow(settings, message):
    with pytest.raises(JobError, match=re.escape(message)):
        jobs.job(**{"machines": 2} | settings)


@pytest.mark.parametrize("memory", ["lots", "8", "-1GB"])
def test_invalid_memory(memory):
    with pytest.raises(JobError, match="memory"):
        paceline.join("127.0.0.1:1", memory=memory)
