"""Install the sdist and the wheel that `make dist` has built, and run the main job with each, outside the clone."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline import __version__
from tests.support.guides import ROOT
from tests.support.terminals import WAIT_S, execute

ARCHIVES = {"sdist": f"paceline-{__version__}.tar.gz", "wheel": f"paceline-{__version__}-py3-none-any.whl"}
SCRIPT = ROOT / "tests/support/trainer_script.py"
DATA = {
    "py.typed",
    "codecs/kernels.c",
    "monitor/watch/page.js",
    "costs/profiles/links.toml",
    "launching/program/site/sitecustomize.py",
}
"""One file of each kind that a search for packages would miss."""

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module", params=ARCHIVES)
def environment(request, tmp_path_factory):
    """A new virtual environment with paceline from one archive. It borrows all other packages from this one."""
    folder = tmp_path_factory.mktemp(request.param)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True, timeout=WAIT_S)
    pip = [sys.executable, "-m", "pip", "--python", folder / "bin/python"]
    archive = ROOT / "dist" / ARCHIVES[request.param]
    subprocess.run([*pip, "install", "--quiet", "--no-deps", archive], check=True, timeout=WAIT_S)
    # Python ignores the .pth files in a folder that a .pth file names, so the editable clone does not come along.
    # This follows the installation, because pip would see the clone's metadata there and keep that version.
    (site_packages(folder) / "borrowed.pth").write_text(sysconfig.get_path("purelib"))
    return folder


@pytest.fixture(scope="module")
def plain_weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    shutil.copy(SCRIPT, folder / "train.py")
    execute(folder, "python train.py")
    return load_file(folder / "out/model.safetensors")


def site_packages(environment):
    return next(environment.glob("lib/*/site-packages"))


def files_in(package):
    files = [path for path in package.rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    return {str(path.relative_to(package)) for path in files}


def test_every_file_of_the_package_is_installed(environment):
    installed = files_in(site_packages(environment) / "paceline")
    assert installed >= DATA
    assert installed == files_in(ROOT / "paceline")


def test_the_installed_copy_gives_a_trainer_script_the_plain_weights(environment, plain_weights, tmp_path):
    shutil.copy(SCRIPT, tmp_path / "train.py")
    path = os.pathsep.join([str(environment / "bin"), os.environ["PATH"]])

    output = execute(tmp_path, "paceline run --machines 2 -- python train.py", PATH=path, PYTHONPATH="")

    torch.testing.assert_close(load_file(tmp_path / "out/model.safetensors"), plain_weights, rtol=0, atol=1e-5)
    assert "machines 0 and 1 take turns" in output
    lists = list(tmp_path.glob("imports-*.txt"))
    assert len(lists) == 2
    for listed in lists:
        imported = dict(line.split(" ", 1) for line in listed.read_text().splitlines())
        files = [Path(file) for name, file in imported.items() if name.partition(".")[0] == "paceline"]
        assert files
        assert [file for file in files if not file.is_relative_to(environment)] == []
