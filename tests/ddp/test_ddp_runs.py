"""`paceline run --ddp` and `paceline join` on one host. `tests/cluster/test_ddp.py` has two hosts."""

import contextlib
import json
import re
import shutil
import signal
from pathlib import Path

import psutil
import pytest
import torch

from paceline import job as jobs
from paceline.cli.entry_point import run as run_cli
from paceline.cli.run import _job as job_of_flags
from paceline.errors import JobError
from paceline.monitor.watch.formatting import tables
from paceline.monitor.watch.monitor import Monitor
from tests.support.models import wait_for
from tests.support.terminals import Terminal, execute

PROGRAMS = Path(__file__).with_name("programs")
TORCHRUN = "torchrun --standalone --local-addr 127.0.0.1"


@pytest.fixture
def folder(tmp_path):
    for name in "train.py", "faults.py", "late.py":
        shutil.copy(PROGRAMS / name, tmp_path)
    return tmp_path


def join(folder, flags=""):
    return Terminal(folder, f"paceline join {flags}", PACELINE_INVITATION=str(folder / "runs/r/invitation"))


@contextlib.contextmanager
def waiting_pair(folder, flags=""):
    """Yield the terminals of a run and of its second machine, once rank 0 waits for rank 1."""
    command = f"paceline run --ddp --listen 127.0.0.1:0 --name r {flags} -- python faults.py waits"
    with Terminal(folder, command) as run:
        run.wait_for((folder / "runs/r/invitation").exists)
        with join(folder) as joined:
            run.wait_for(lambda: any(each.call for each in Monitor(folder / "runs/r").complete().ranks))
            yield run, joined


def rank_processes(folder):
    files = [folder / f"process-{rank}" for rank in range(2)]
    wait_for(lambda: all(file.exists() and file.read_text() for file in files))
    return [psutil.Process(int(file.read_text())) for file in files]


def have_ended(processes):
    return not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in processes)


def test_three_ranks_get_torchruns_results_and_no_seed(folder):
    execute(folder, f"{TORCHRUN} --nproc-per-node 3 train.py expected.pt", GLOO_SOCKET_IFNAME="lo")
    output = execute(folder, "paceline run --ddp -- torchrun --nproc-per-node 3 train.py found.pt")
    torch.testing.assert_close(torch.load(folder / "found.pt"), torch.load(folder / "expected.pt"), rtol=0, atol=2e-5)
    assert len(set(re.findall(r"unseeded: (\S+) (\S+)", output))) == 3
    assert "saves and resumes its own checkpoints" in output
    assert "Its ranks sent each other" in output


def test_the_lines_of_ranks_that_print_together_stay_whole(folder):
    output = execute(folder, "paceline run --ddp --workers 2 -- python faults.py prints_together")
    assert {"rank 0", "rank 1"} <= set(output.splitlines())


def test_a_codec_changes_only_the_gradients_of_ddp_without_its_own_hook(folder):
    parts = "--parts ddp own_hook fsdp2 groups_and_objects"
    execute(folder, f"paceline run --ddp --workers 2 -- python train.py exact.pt {parts}")
    output = execute(folder, f"paceline run --ddp --workers 2 --codec 8bit -- python train.py rounded.pt {parts}")
    exact, rounded = (torch.load(folder / name) for name in ("exact.pt", "rounded.pt"))
    weights = [each.pop("ddp")["module.3.weight"] for each in (exact, rounded)]
    assert 0 < (weights[0] - weights[1]).abs().max() < 0.002
    torch.testing.assert_close(rounded, exact, rtol=0, atol=0)
    assert output.count("has no effect on a model with its own communication hook, powerSGD_hook") == 1


def test_the_environment_is_torchruns(folder):
    (folder / "show.py").write_text("import json, os\nprint(json.dumps(dict(os.environ)) + '\\n', end='')")

    def variables(command):
        lines = [json.loads(line) for line in execute(folder, command).splitlines() if line.startswith("{")]
        return sorted(lines, key=lambda each: each["RANK"])

    ours = variables("paceline run --ddp --workers 2 --max-restarts 2 -- python show.py")
    own_values = {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_USE_AGENT_STORE"}
    for expected, found in zip(variables(f"{TORCHRUN} --nproc-per-node 2 --max-restarts 2 show.py"), ours, strict=True):
        names = {name for name in expected if re.search(r"RANK|WORLD_SIZE|ROLE|RESTART", name)}
        assert {name: found[name] for name in names} == {name: expected[name] for name in names}
        assert own_values <= found.keys()


@pytest.mark.parametrize(
    ("fault", "code", "said"),
    [
        ("raises", 1, r"rank 1 on \S+ has failed: ValueError: no such column"),
        ("exits_early", 2, r"the program of rank 1 has ended, while rank 0 calls barrier in faults.py:\d+"),
        ("differs", 2, r"rank 0 calls all_reduce \(sum\) of 6 float32 values.*rank 1 calls barrier in faults.py"),
        ("uses_two_groups", 2, r"wait for each other: rank 0 calls all_reduce .* rank 1 calls all_reduce"),
        ("is_killed_once", 1, r"rank 1 on \S+ was killed by SIGKILL"),
        ("never_joins", 2, "rank 1 has ended without calling init_process_group"),
        ("spawns_itself", 2, "init_process_group names rank 0 of 8"),
    ],
)
def test_a_failure_ends_all_ranks_with_its_cause(folder, fault, code, said):
    output = execute(folder, f"paceline run --ddp --workers 2 -- python faults.py {fault}", code)
    assert re.search(said, output.rpartition("error: ")[2])


def test_all_ranks_start_again_and_the_program_resumes_itself(folder):
    output = execute(folder, "paceline run --ddp --workers 2 --max-restarts 1 -- python faults.py is_killed_once")
    assert "was killed by SIGKILL; all ranks start again (restart 1 of 1)" in output
    assert set(re.findall(r"step (\d) gives (\d+)", output)) == {(str(step), str(2 * step)) for step in range(6)}
    assert output.count("step 0 gives") == 1


def test_a_script_may_run_several_programs_whose_last_messages_arrive(folder):
    (folder / "both.sh").write_text("set -e\npython faults.py sends_and_leaves\npython faults.py sends_and_leaves\n")
    assert execute(folder, "paceline run --ddp --workers 2 -- sh both.sh").count("received 1.0") == 2


def test_the_last_calls_of_a_rank_arrive_however_it_ends(folder):
    command = "paceline run --ddp --workers 3 -- python faults.py ends_with_calls_under_way"
    assert "received 1.0 3.0" in execute(folder, command)


def test_ranks_that_wait_for_a_slow_thread_get_a_notice_and_go_on(folder):
    with Terminal(folder, "paceline run --ddp --workers 2 -- python faults.py waits_for_a_thread") as run:
        run.wait_for(lambda: "all ranks have waited" in run.output)
        (folder / "go").touch()
        assert re.search(r"rank 0 calls barrier .* rank 1 calls recv", run.expect_exit())


def test_a_program_may_initialize_again_and_make_calls_at_its_exit(folder):
    assert execute(folder, "paceline run --ddp --workers 2 -- python faults.py starts_anew").count("at exit 2.0") == 2


def test_an_emulated_slow_link_makes_the_automatic_codec_compress(folder):
    flags = "--ddp --codec auto --network '4mbit 5ms'"  # A gradient takes 0.8 s, which is a thousand times its pass.
    assert "the gradient sum now takes" in execute(folder, f"paceline run {flags} -- python train.py out --parts zero")


@pytest.mark.parametrize("ranks", [2, 3])
def test_under_the_preset_the_ranks_step_alone_and_see_one_model_that_learns(folder, ranks):
    def outcome(flags):
        output = execute(folder, f"paceline run --ddp --workers {ranks} {flags} -- python late.py")
        first, *others = re.findall(r"seen (\w+) gained (\S+) scale (\S+)", output)
        assert others == [first] * (ranks - 1)
        return "each machine steps its own optimizer" in output, float(first[1]), first[2]

    was_late, gained, scale = outcome("--preset auto --network '4mbit 2ms'")
    _, exact_gained, exact_scale = outcome("")
    assert was_late
    assert scale == exact_scale
    assert gained > 0.7 * exact_gained > 0


def test_a_different_script_on_another_machine_gets_a_warning(folder):
    (folder / "one.py").write_text("print(1)")
    (folder / "other.py").write_text("print(2)")
    with Terminal(folder, "paceline run --ddp --listen 127.0.0.1:0 --name r -- one.py") as run:
        run.wait_for((folder / "runs/r/invitation").exists)
        with join(folder, "-- other.py") as joined:
            assert "differs from the first machine's" in joined.expect_exit()
        assert "differs from the first machine's" in run.expect_exit()


def test_a_flag_that_cannot_apply_says_what_to_use(capsys):
    assert run_cli(["run", "--ddp", "--nproc-per-node", "2", "--", "train.py"]) == 2
    assert "flag of another launcher" in capsys.readouterr().err


def test_only_a_true_ddp_replaces_the_default_of_two_machines():
    found = [job_of_flags("", ['command=["a.py"]', f"ddp={text}"], "") for text in ("true", "false")]
    assert [each.machines for each in found] == [1, 2]


def test_copies_that_never_form_a_group_get_a_warning(folder):
    assert "did not train together" in execute(folder, "paceline run --ddp --workers 2 -- python -c pass")


def test_watch_says_who_waits_for_whom_and_a_further_machine_is_refused(folder, capsys):
    with waiting_pair(folder) as (run, joined):
        first, *_ = tables(Monitor(folder / "runs/r").complete())["Ranks"]
        assert re.fullmatch(r"waits for rank 1 at barrier in faults.py:\d+", first["now"])
        with join(folder) as third:
            assert "the run has all its 2 ranks" in third.expect_exit(2)
        (folder / "go").touch()
        run.expect_exit()
        joined.expect_exit()
    assert run_cli(["show", str(folder / "runs/r")]) == 0
    assert "done: finished" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("who", "number", "codes"),
    [(0, signal.SIGINT, [130, 130]), (1, signal.SIGINT, [130, 130]), (0, signal.SIGTERM, [143, 143]),
     (1, signal.SIGTERM, [3, 143]), (1, signal.SIGKILL, [3, -9]), (0, None, [130, 130])],
    ids=["Ctrl-C", "Ctrl-C there", "SIGTERM", "SIGTERM there", "killed there", "paceline stop"],
)  # fmt: skip
def test_a_signal_ends_the_ranks_on_both_machines(folder, who, number, codes):
    with waiting_pair(folder) as terminals:
        ranks = rank_processes(folder)
        if number is None:
            execute(folder, "paceline stop runs/r")
        else:
            terminals[who].process.send_signal(number)
        for terminal, code in zip(terminals, codes, strict=True):
            terminal.expect_exit(code)
        wait_for(lambda: have_ended(ranks))


def test_another_machine_replaces_a_lost_one_if_restarts_are_allowed(folder):
    with waiting_pair(folder, "--max-restarts 1") as (run, joined):
        joined.process.kill()
        run.wait_for(lambda: "restart 1 of 1" in run.output)
        (folder / "go").touch()
        with join(folder) as replacement:
            replacement.expect_exit()
        run.expect_exit()


@pytest.mark.parametrize(
    "program", ["import torch\ntorch.distributed.init_process_group()", "import os, torch\nos.environ['LOCAL_RANK']"]
)
def test_a_program_that_needs_torchrun_is_given_the_command(tmp_path, program):
    (tmp_path / "a b.py").write_text(program)
    output = execute(tmp_path, "paceline run --listen 127.0.0.1:0 -- python 'a b.py'", 1)
    assert "`paceline run --ddp --workers 2 --listen 127.0.0.1:0 -- python 'a b.py'`" in output


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"machines": 2}, "--workers 2"),
        ({"workers": "2:4"}, "one number of ranks"),
        ({"save_every": 10}, "save_every has no meaning"),
        ({"seed": 1}, "seed has no meaning"),
        ({"when": "asp"}, "when has no meaning"),
        ({"codec": "topk:1%"}, "cannot compress a sum"),
        ({"command": []}, "needs a command"),
        ({"ddp": False, "max_restarts": 1}, "without ddp"),
    ],
)
def test_a_setting_that_cannot_apply_is_refused_by_name(settings, said):
    with pytest.raises(JobError, match=said):
        jobs.job(**{"ddp": True, "command": ["train.py"]} | settings)
