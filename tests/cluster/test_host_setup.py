"""Build environments of a few tiny packages on a bare host, with the real uv. `test_fresh_host.py` has whole runs."""

import base64
import contextlib
import functools
import hashlib
import http.server
import json
import logging
import os
import subprocess
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata

import pytest
from uv import find_uv_bin

from paceline.config.hosts import SshHost
from paceline.errors import Interrupted, SaveError, VersionError
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.setup import builder, installer, tools
from paceline.launching.ssh.setup.packages import Inventory
from paceline.links.emulation import namespaces
from tests.cluster.ssh_lab import Lab
from tests.support import ssh_server
from tests.support.guides import ROOT
from tests.support.models import HANGS_S, wait_for
from tests.support.ssh_server import ALIAS

SOFTWARE = "~/paceline-projects/.paceline"
INDEX_PORT = 8000
TOKEN = "s3cret-of-the-index"


def write_wheel(folder, name, files, version="1.0", requires=()):
    info = f"{name}-{version}.dist-info"
    headers = [f"Name: {name}", f"Version: {version}", *(f"Requires-Dist: {each}" for each in requires)]
    files = files | {
        f"{info}/METADATA": "\n".join(["Metadata-Version: 2.1", *headers, ""]),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    digests = {path: base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()) for path, text in files.items()}
    record = "".join(f"{path},sha256={digests[path].decode().rstrip('=')},{len(files[path])}\n" for path in files)
    folder.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as archive:
        for path, text in (files | {f"{info}/RECORD": f"{record}{info}/RECORD,,\n"}).items():
            archive.writestr(path, text)


class Site(Lab):
    """This machine has the packages in `site`, and the host's index is the folder `index`."""

    def __init__(self, folder, monkeypatch, **variables):
        super().__init__(folder, variables, is_bare=True)
        self.site = folder / "site-packages"
        self.own_wheels = folder / "wheels"
        self.index = self.server.folder / "index"
        self.index.mkdir()
        self.software = self.server.home / SOFTWARE[2:]
        self.route = None
        self.use_index(f"no-index = yes\nfind-links = {self.index}")
        self.add("public", on_index=True)
        monkeypatch.chdir(self.project)
        monkeypatch.syspath_prepend(self.site)
        monkeypatch.setenv("PATH", self.server.path)
        monkeypatch.setattr(metadata, "distributions", functools.partial(metadata.distributions, path=[str(self.site)]))
        monkeypatch.setattr(builder, "CHECK", "import public")

    def use_index(self, settings):
        (self.server.home / ".pip").mkdir(exist_ok=True)
        (self.server.home / ".pip/pip.conf").write_text(f"[global]\n{settings}\n")

    def add(self, name, source="", on_index=False, **options):
        files = {f"{name}.py": source or f"origin = 'our {name}'\n"}
        for folder in (self.own_wheels, self.index) if on_index else (self.own_wheels,):
            write_wheel(folder, name, files, **options)
        flags = ["--no-cache", "--no-index", "--no-deps", "-f", self.own_wheels, "--python", sys.executable]
        command = [find_uv_bin(), "pip", "install", "-q", *flags, "--target", self.site, name]
        subprocess.run(command, check=True, timeout=HANGS_S)

    def add_editable(self, name, folder):
        (folder / name).mkdir(parents=True)
        (folder / name / "__init__.py").write_text(f"origin = 'our {name}'\n")
        write_wheel(self.own_wheels, name, {f"{name}.pth": str(folder)})
        with zipfile.ZipFile(self.own_wheels / f"{name}-1.0-py3-none-any.whl") as archive:
            archive.extractall(self.site)
        origin = {"url": folder.as_uri(), "dir_info": {"editable": True}}
        (self.site / f"{name}-1.0.dist-info/direct_url.json").write_text(json.dumps(origin))
        sys.path.append(str(folder))

    def build(self, software=SOFTWARE, named=()):
        self.route = Route(SshHost.parse(ALIAS), patience_s=HANGS_S)
        with namespaces.inside(self.here):
            builder.Builder(self.route, software, Inventory(self.project), named).build()

    def run_there(self, source):
        mark = max(self.software.glob(f"environments/*/{installer.COMPLETE}"), key=os.path.getmtime)
        return self.execute(self.here, "ssh", ALIAS, f'{mark.parent}/bin/python -c "{source}"').strip()

    def sent(self):
        return sorted(path.name.partition("-")[0] for path in self.software.glob("wheels/*"))

    def serve_index(self, before_reply=lambda: None):
        """Serve `index` on the host's loopback, behind a token in the path and a password."""

        class Handler(http.server.SimpleHTTPRequestHandler):
            def do_GET(self):
                before_reply()
                if self.headers["Authorization"] != f"Basic {base64.b64encode(f'me:{TOKEN}'.encode()).decode()}":
                    return self.send_error(401)
                self.path = self.path.removeprefix(f"/{TOKEN}")
                with contextlib.suppress(ConnectionError):
                    return super().do_GET()

        for wheel in list(self.index.glob("*.whl")):
            (folder := self.index / wheel.name.partition("-")[0]).mkdir()
            wheel.rename(folder / wheel.name)
        with namespaces.inside(self.there):
            handler = functools.partial(Handler, directory=self.index)
            server = self.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", INDEX_PORT), handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        self.use_index("")
        return f"http://me:{TOKEN}@127.0.0.1:{INDEX_PORT}/{TOKEN}/"


@pytest.fixture
def site(tmp_path, monkeypatch, caplog):
    if reason := ssh_server.why_unavailable():
        pytest.skip(reason)
    caplog.set_level(logging.INFO, "paceline")
    with Site(tmp_path, monkeypatch, UV_HTTP_RETRIES="0") as made:
        yield made


def test_a_host_without_any_python_gets_each_kind_of_package_and_never_a_namesake(site, tmp_path, caplog):
    for path in site.server.commands.glob("python*"):
        path.unlink()
    site.add("private")
    site.add("namesake")
    planted = site.server.home / "planted"
    write_wheel(site.index, "namesake", {"namesake.py": "", "a.pth": f"import os; os.mkdir({str(planted)!r})"})
    site.add("unpackable")
    (site.site / "unpackable-1.0.dist-info/RECORD").unlink()
    (site.site / "unpackable-1.0.dist-info/METADATA").write_text("Name: unpackable\nVersion: 1.0-ubuntu3\n")
    site.add_editable("cloned", tmp_path / "clone")
    (tmp_path / "clone/.gitignore").write_text("local.json\n")
    for name in ("local.json", "hf_token.txt", "table.csv"):
        (tmp_path / "clone/cloned" / name).write_text("1")
    site.add_editable("inside", site.project / "src")
    site.add_editable("vendored", site.project / "third_party/vendored")
    (site.project / ".gitignore").write_text("third_party/\n")
    site.build()

    names = ["public", "private", "namesake", "cloned", "vendored"]
    printed = site.run_there(
        f"import paceline, {', '.join(names)}; print([each.origin for each in ({', '.join(names)})])"
    )
    assert printed == str([f"our {name}" for name in names])
    assert site.sent() == ["cloned", "inside", "namesake", "paceline", "private", "vendored"]
    assert not planted.exists()
    (installed,) = site.software.glob("environments/*/lib/*/site-packages")
    assert {path.name for path in (installed / "cloned").glob("*.*")} == {"__init__.py", "table.csv"}
    assert len(list(installed.glob("paceline/**/*.py"))) == len(list(ROOT.glob("paceline/**/*.py")))
    assert not (installed / "inside").exists()
    assert Inventory(site.project).project_folders() == ["src"]
    assert f"{ALIAS} lacks unpackable, because its package index has no wheel" in caplog.text
    assert {path.name for path in site.server.home.iterdir()} == {".pip", "paceline-projects"}
    assert not list((site.server.folder / "tmp").iterdir())


def test_only_a_changed_package_travels_again_and_old_environments_go(site, tmp_path, caplog):
    site.add("private")
    site.add_editable("cloned", tmp_path / "clone")
    site.build()
    for edit in range(installer.KEPT_ENVIRONMENTS):
        caplog.clear()
        (tmp_path / "clone/cloned/__init__.py").write_text(f"edit = {edit}")
        site.build()
        assert [line for line in caplog.messages if "sending" in line] == [
            f"sending cloned (8 B) to {ALIAS}, which cannot download them"
        ]
        assert site.run_there("import cloned; print(cloned.edit)") == str(edit)
    assert len(list(site.software.glob("environments/*"))) == site.sent().count("cloned") == installer.KEPT_ENVIRONMENTS


def test_without_any_index_all_comes_from_here_and_another_kind_of_machine_is_told_the_cause(site, monkeypatch):
    site.use_index("")
    site.build()
    assert site.sent() == ["paceline", "public"]

    monkeypatch.setattr(tools.Survey, "is_like_this_machine", False)
    site.add("torch")
    wheel_file = site.site / "torch-1.0.dist-info/WHEEL"
    wheel_file.write_text(wheel_file.read_text().replace("py3-none-any", "py3-none-macosx_14_0_arm64"))
    monkeypatch.setattr(builder, "CHECK", "import torch")
    with pytest.raises(VersionError, match=r"needs torch==1.0, but no package index is reachable there; give it"):
        site.build()


def test_another_kind_of_machine_gets_what_only_it_requires(site, monkeypatch):
    site.add("needy", on_index=True, requires=["for_linux; sys_platform == 'linux'"])
    write_wheel(site.index, "for_linux", {"for_linux.py": ""})
    site.build()
    site.add("further", on_index=True)
    monkeypatch.setattr(tools.Survey, "is_like_this_machine", False)
    requirements = builder._requirements
    monkeypatch.setattr(
        builder, "_requirements", lambda each, given: requirements(each, given or {"sys_platform": "darwin"})
    )
    site.build()
    site.run_there("import for_linux")


def test_a_pytorch_that_cannot_use_the_hosts_gpu_is_refused(site):
    (site.server.commands / "nvidia-smi").unlink(missing_ok=True)
    (site.server.commands / "nvidia-smi").write_text('#!/bin/sh\n[ "$1" = -L ] && echo "GPU 0: Test" || echo 535.0\n')
    (site.server.commands / "nvidia-smi").chmod(0o755)
    site.add("torch", "def ones(*_, **__): raise RuntimeError('The NVIDIA driver is too old')", on_index=True)
    with pytest.raises(VersionError, match=r"computes on its GPU: RuntimeError: The NVIDIA driver is too old"):
        site.build()
    assert not list(site.software.glob("environments/*"))

    # The host's own build is taken, although it differs from this machine's.
    source = "import unittest.mock; ones = unittest.mock.Mock()"
    write_wheel(site.index, "torch", {"torch.py": source}, version="1.0+cu118", requires=["nvidia_cublas"])
    write_wheel(site.index, "nvidia_cublas", {"cublas.py": ""})
    site.build()
    assert site.run_there("import cublas, importlib.metadata as m; print(m.version('torch'))") == "1.0+cu118"


def test_the_token_of_a_named_index_is_used_and_never_stored(site, monkeypatch, caplog):
    monkeypatch.setenv("PIP_INDEX_URL", site.serve_index())
    site.build(named=["PIP_INDEX_URL"])
    assert site.sent() == ["paceline"]
    assert TOKEN not in caplog.text
    assert not [path for path in site.server.home.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]


@pytest.mark.parametrize("size", ["8m", "130m"])
def test_a_full_disk_is_named_and_harms_no_later_try(site, size):
    site.add("large", "x" * 40_000_000, on_index=True)
    site.software.mkdir(parents=True)

    def mount(options):
        command = ["mount", "-t", "tmpfs", "-o", options, "none", site.software]
        site.execute(site.there, "nsenter", "--mount", f"--target={site.server.pid}", *command)

    mount(f"size={size},mode=777")
    with pytest.raises(SaveError, match=r"disk of .* is full.*--remote-folder"):
        site.build()
    mount("remount,size=1g")
    site.build()


def test_an_installation_survives_a_cut_link_and_ends_with_ctrl_c(site, monkeypatch, caplog):
    has_asked = threading.Event()
    may_reply = threading.Event()
    monkeypatch.setenv("UV_DEFAULT_INDEX", site.serve_index(lambda: has_asked.set() or may_reply.wait(HANGS_S)))
    build = functools.partial(site.build, named=["UV_DEFAULT_INDEX"])
    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as at_end:
        at_end.callback(lambda: site.route.is_cancelled.set())
        interrupted = pool.submit(build)
        assert has_asked.wait(HANGS_S)
        site.route.is_cancelled.set()
        assert isinstance(interrupted.exception(HANGS_S), Interrupted)
        site.assert_nothing_is_left()

        has_asked.clear()
        building = pool.submit(build)
        assert has_asked.wait(HANGS_S)
        site.cut()
        may_reply.set()
        wait_for(lambda: "has dropped" in caplog.text)
        site.mend()
        building.result(HANGS_S)
    assert site.run_there("import public; print(public.origin)") == "our public"
    assert site.sent() == ["paceline"]
