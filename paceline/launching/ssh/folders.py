"""Where paceline keeps things on a host. A path may begin with `~/`, and a relative one starts in the home folder."""

import hashlib
import os
import re
from pathlib import Path

from paceline.job import Job

PROJECTS = "~/paceline-projects"

SOFTWARE = ".paceline"
"""The folder with environments, tools and caches. All projects share it, unless they have a `remote_folder`."""


def remote_folder(job: Job, project: Path) -> str:
    """Return the project's folder on the hosts. A project that is not sent is expected at the same path there."""
    if job.remote_folder:
        return _with_slash(job.remote_folder)
    if not job.offer_project:
        return str(project)
    name = "-".join(re.findall(r"\w+", project.name[:40], re.ASCII)) or "project"
    return f"{PROJECTS}/{name}-{path_hash(project)}"


def software_folder(named: str) -> str:
    """Return the `SOFTWARE` folder for the `remote_folder` that the user has `named`, if any."""
    return f"{_with_slash(named or PROJECTS).rstrip('/')}/{SOFTWARE}"


def path_hash(project: Path) -> str:
    return hashlib.sha256(os.fsencode(project)).hexdigest()[:8]


def _with_slash(path: str) -> str:
    return "~/" if path == "~" else path
