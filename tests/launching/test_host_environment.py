"""Which variables a host's program sees. `tests/cluster/test_ssh.py` has whole runs over a real sshd."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from paceline.cli import entry_point
from paceline.launching.program import channel
from paceline.launching.program.copies import SITE
from paceline.launching.program.output import ProgramOutput, secret_values
from paceline.launching.project import host_environ, variables
from paceline.launching.project.shell_words import names_in_scripts
from paceline.launching.ssh import environment, questions
from tests.support.models import HANGS_S, wait_for

TOKEN = "hf_" + "aB3dE6gH9j" * 4


@pytest.mark.parametrize(
    ("kind", "assignments"),
    [
        ("SETTING", "LR=0.1 MAX_TOKENS=512 TOKENIZERS_PARALLELISM=false PAD_TOKEN=<pad> EOS_TOKEN_ID=2 TEXT_KEY=body"),
        ("SETTING", "USE_CACHE=1 LANG=de DATA_PATH=/data URL=https://me@example.org/a?b=c SECOND_PASS=greedy"),
        ("SETTING", f"USE_AUTH_TOKEN=1 HF_TOKEN= REVISION={'0123abcd' * 5} PYTORCH_ENABLE_MPS_FALLBACK=1 AUTHOR=me"),
        ("SECRET", "HF_TOKEN=a WANDB_API_KEY=a AWS_ACCESS_KEY_ID=a PGPASSWORD=1 db_pass=a OPENAI_KEY=a SENTRY_DSN=a"),
        ("SECRET", f"A=postgres://me:a@db/x B=redis://:a@db C={TOKEN} D=user=me;Password=a E=eyJhbGciOiJIUzI1.eyJzdW"),
        ("SECRET", "F=https://example.org/data?sig=0123456789abcdef HUGGINGFACE_TOKEN_2=a MYTOKEN=a"),
        ("MACHINE", "PATH=/bin HOME=/root CUDA_VISIBLE_DEVICES=1 HF_HOME=/a TRITON_CACHE_DIR=/a OMP_NUM_THREADS=2"),
        ("MACHINE", "https_proxy=http://me:a@proxy LANG=de_DE.UTF-8 SSH_AUTH_SOCK=/a LD_LIBRARY_PATH=/a RANK=0"),
        ("MACHINE", "PYTORCH_VERSION=2.5 NCCL_SOCKET_IFNAME=eth0 BASH_FUNC_f%%=() PACELINE_INVITATION=a"),
    ],
)
def test_variables_are_sorted_by_name_and_by_value(kind, assignments):
    pairs = [each.split("=", 1) for each in assignments.split()]
    assert {name: variables.kind_of(name, value).name for name, value in pairs} == {name: kind for name, _ in pairs}


class TwoMachines:
    """Runs a command as a host would. A thread takes the place of the ssh session, and notes what it carries."""

    def __init__(self, listener, monkeypatch):
        self.carried = b""
        self.drops = 0
        self._listener = listener
        self._monkeypatch = monkeypatch
        threading.Thread(target=self._serve, daemon=True).start()

    def run(self, source, here, there=(), named=(), command=(sys.executable, "train.py")):
        Path("train.py").write_text(f"import json, os, subprocess, sys\n{source}\n")
        with self._monkeypatch.context() as patch:
            patch.setattr(os, "environ", here)
            self.shared = environment.SharedEnvironment(named, names_in_scripts(command, os.listdir()))
        given = self.shared.at_start()
        self.carried += repr([given.named, given.settings, given.unread, given.secrets]).encode()
        own = environment.on_host(given, {"PATH": os.environ["PATH"], **dict(there)})
        own["PYTHONPATH"] = os.pathsep.join(filter(None, [str(SITE), own.get("PYTHONPATH")]))
        own[host_environ.FIRST_MACHINE] = f"{HANGS_S} {self._listener.getsockname()}"
        own[channel.FOLDER] = os.path.dirname(self._listener.getsockname())
        return json.loads(subprocess.check_output(command, env=own, timeout=HANGS_S))

    def _serve(self):
        with contextlib.suppress(OSError):
            while True:
                with self._listener.accept()[0] as visitor, questions.connect(self.shared) as first:
                    first.sendall(visitor.recv(1 << 16))
                    answer = first.recv(1 << 16)
                    self.carried += answer
                    self.drops -= 1
                    visitor.sendall(answer if self.drops < 0 else answer[:5])


@pytest.fixture
def machines(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        Path(folder, channel.RANK).touch()
        listener.bind(f"{folder}/first")
        listener.listen()
        yield TwoMachines(listener, monkeypatch)
        listener.shutdown(socket.SHUT_RDWR)


READS = [
    "os.environ['APP_LR']",
    "os.getenv('_'.join(['app', 'lr']).upper())",
    "'0.5' if 'APP' + '_LR'.strip() in os.environ else None",
    "os.environb[b'APP_LR'].decode()",
    "os.path.expandvars(chr(36) + 'app_lr'.upper())",
    "os.environ.setdefault('APP_LR', 'default')",
    "os.environ.pop('APP_LR', None)",
    "dict(os.environ).get('APP_LR')",
    "next((value for name, value in os.environ.items() if name.startswith('APP_')), None)",
    "next((os.environ[name] for name in os.environ if name.lower().startswith('app_')), None)",
    "os.popen('printf %s \"$APP_LR\"').read() or None",
    "json.loads(subprocess.check_output([sys.executable, 'child.py'], env=os.environ.copy()))",
]


@pytest.mark.parametrize("read", READS)
def test_a_setting_arrives_however_it_is_read_and_an_unused_one_stays(machines, read):
    Path("child.py").write_text("import json, os\nprint(json.dumps(os.getenv('APP_LR')))")
    here = {"APP_LR": "0.5", "CUSTOMER": "unused-value", "BOTH": "unused-value"}
    there = {"APP_LR": "0.9", "BOTH": "own"}
    assert machines.run(f"os.environ.copy()\nprint(json.dumps({read}))", here, there) == "0.5"
    assert b"unused-value" not in machines.carried
    assert b"CUSTOMER" not in machines.carried


@pytest.mark.parametrize("read", [READS[1], READS[2], READS[8], READS[10], READS[11]])
def test_a_setting_that_only_the_host_has_is_unset(machines, read):
    Path("child.py").write_text("import json, os\nprint(json.dumps(os.getenv('APP_LR')))")
    assert machines.run(f"print(json.dumps({read}))", {}, {"APP_LR": "0.9"}) is None


def test_a_settings_class_gets_its_fields_from_a_library_that_copies_the_environment(machines):
    Path("site-packages").mkdir()
    Path("site-packages/library.py").write_text(
        "import os\n"
        "def fill(kind):\n"
        "    found = {name.lower(): value for name, value in os.environ.items()}\n"
        "    return {name: found.get(kind.prefix + name) for name in kind.__annotations__}\n"
    )
    Path("config.py").write_text(
        "class Plain:\n    prefix = ''\n    dropout: float\nclass Prefixed:\n    prefix = 'app_'\n    lr: float\n"
    )
    source = "import config, library\nprint(json.dumps(library.fill(config.Plain) | library.fill(config.Prefixed)))"
    here = {"DROPOUT": "0.1", "APP_LR": "0.5", "CUSTOMER": "unused-value", "PYTHONPATH": "site-packages:/elsewhere"}
    assert machines.run(source, here) == {"dropout": "0.1", "lr": "0.5"}
    assert b"unused-value" not in machines.carried


def test_what_the_program_sets_or_removes_holds_in_its_children(machines):
    Path("child.py").write_text("import json, os\nprint(json.dumps([os.getenv(name) for name in 'ABCD']))")
    source = (
        "os.environ['a'.upper()] = 'set'\ndel os.environ['b'.upper()]\n"
        "subprocess.run([sys.executable, 'child.py'], env=os.environ | {'c'.upper(): 'passed'})"
    )
    assert machines.run(source, dict.fromkeys("ABCD", "first")) == ["set", None, "passed", "first"]


def test_shell_scripts_and_native_code_find_their_variables_at_the_start(machines):
    Path("run.sh").write_text('. ./common.sh\n# $CUSTOMER\nunset OLD\n"$1" train.py "$STEPS" "${ONLY_THERE:-unset}"\n')
    Path("common.sh").write_text("STEPS=$((EPOCHS * 10))\n")
    Path("deploy.sh").write_text("echo $CUSTOMER\n")
    source = (
        "import ctypes\nlibc = ctypes.CDLL(None)\nlibc.getenv.restype = ctypes.c_char_p\n"
        "print(json.dumps([*sys.argv[1:], libc.getenv(b'CUBLAS_WORKSPACE_CONFIG').decode(), os.getenv('OLD')]))"
    )
    here = {"EPOCHS": "3", "CUBLAS_WORKSPACE_CONFIG": ":16:8", "OLD": "1", "CUSTOMER": "unused-value"}
    found = machines.run(source, here, {"ONLY_THERE": "1"}, command=["sh", "run.sh", sys.executable])
    assert found == ["30", "unset", ":16:8", None]
    assert b"unused-value" not in machines.carried


def test_a_host_keeps_what_describes_it(machines, tmp_path):
    names = ["CUDA_VISIBLE_DEVICES", "DATA", "MORE_DATA", "WANDB_API_KEY", "OMP_NUM_THREADS"]
    here = {"CUDA_VISIBLE_DEVICES": "3", "DATA": "/only/here", "WANDB_API_KEY": "first", "OMP_NUM_THREADS": "64"}
    there = {"CUDA_VISIBLE_DEVICES": "0", "DATA": str(tmp_path), "MORE_DATA": str(tmp_path), "WANDB_API_KEY": "own"}
    assert machines.run(f"print(json.dumps(list(map(os.getenv, {names}))))", here, there) == [*there.values(), None]
    assert not machines.shared.advice("")


def test_only_a_named_secret_arrives_and_a_failure_names_the_flag(machines):
    here = {"HF_TOKEN": "named", "DB": "postgres://me:withheld@db", "UNUSED_TOKEN": "withheld", "HF_HOME": "/a"}
    source = "print(json.dumps([os.getenv('HF_TOKEN'), os.getenv('DB')]))"
    assert machines.run(source, here, named=["HF_TOKEN"]) == ["named", None]
    assert b"withheld" not in machines.carried
    assert "`--env HF_TOKEN,DB`" in machines.shared.advice("")
    assert "`--env HF_TOKEN,DB,HF_HOME`" in machines.shared.advice("KeyError: 'HF_HOME'")


def test_a_question_is_repeated_after_a_dropped_session(machines):
    machines.drops = 1
    assert machines.run("print(json.dumps(os.getenv('LR')))", {"LR": "0.5\udcff"}) == "0.5\udcff"


def test_a_compiled_function_may_be_the_first_to_read_a_setting(machines):
    source = (
        "import torch\n"
        "scale = torch.compile(lambda x: x * float(os.environ.get('SCALE', 1)), backend='eager', fullgraph=True)\n"
        "print(scale(torch.ones(1)).item())"
    )
    # With -E, Python skips `sitecustomize.py`, which would take the process for a rank once it imports PyTorch.
    start = "from paceline.launching.project import host_environ; host_environ.install(); import train"
    assert machines.run(source, {"SCALE": "3"}, command=[sys.executable, "-E", "-c", start]) == 3


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--hosts a --env HF_TOKEN=hidden", "give only its name"),
        ("--hosts a --env hidden!", "not the name of a variable"),
        ("--hosts a --env PATH --env UNSET_TOKEN", "--env names UNSET_TOKEN, which is not set"),
        ("--hosts a --ddp --env UNSET_TOKEN,PATH", "--env names UNSET_TOKEN, which is not set"),
        ("--env PATH", "without hosts"),
    ],
)
def test_a_wrong_flag_is_refused_before_any_login(flags, text, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    Path("train.py").touch()
    assert entry_point.run(f"run {flags} -- python train.py".split()) == 2
    printed = capsys.readouterr().err
    assert text in printed
    assert "hidden" not in printed


def test_a_named_secret_is_hidden_even_if_the_program_prints_it_in_pieces(tmp_path):
    secrets = secret_values(["HF_TOKEN", "MODEL"], {"HF_TOKEN": "abcdefgh", "MODEL": "my-model"})
    output = ProgramOutput(tmp_path / "log", secrets)
    shown = b""
    for piece in (b"my-model abcd", b"efgh abc"):
        os.write(output.writer, piece)
        shown += output.take()
    os.close(output.writer)
    assert shown + output.take() == (tmp_path / "log").read_bytes() == b"my-model *** abc"


def test_a_program_prints_on_although_its_log_cannot_be_written():
    output = ProgramOutput(Path("/dev/full"))
    program = subprocess.Popen([sys.executable, "-c", "print('x' * 300_000)"], stdout=output.writer)
    os.close(output.writer)
    wait_for(lambda: program.poll() is not None)
    assert (program.returncode, output.take()) == (0, b"x" * 300_000 + b"\n")
