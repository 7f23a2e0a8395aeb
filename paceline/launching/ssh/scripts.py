"""Write the shell scripts that a login runs on a host.

The login shell gets only the words `sh -s`, which mean the same in every shell. The script arrives on standard input,
so only POSIX quoting applies to its paths.
"""

import shlex

from paceline.launching.ssh.messages import REPORT

SESSION = "paceline.launching.ssh.session"

ANSWER = rf"""answer() {{
  text=$(printf %s "$*" | tr -d '\000-\037' | sed 's/[\\"]/\\&/g')
  printf '\n%s{{"type": "Answer", "text": "%s"}}\n' {shlex.quote(REPORT)} "$text"
}}"""
"""A shell function that sends its arguments as an `Answer`."""

HARDWARE = (
    "$({ uname -sm; ls /dev/kfd; nvidia-smi --query-gpu=driver_version,compute_cap --format=csv | sort -u; } "
    "</dev/null 2>/dev/null | cksum | cut -d ' ' -f 1)"
)
"""A number for what PyTorch's build depends on. Hosts may share a disk, and a rented disk may move to another GPU."""


def built_environment(identity: str) -> str:
    """Return a shell word for the environment that paceline builds for this `Inventory.identity`, in `$software`."""
    return f'"$software/environments/{identity}-{HARDWARE}"'


def script(body: str, **paths: str) -> str:
    """Return a script that runs `body`, with the function `answer`, and with a variable for each of the `paths`.

    The shell reads a whole group before it runs any of it. So what is sent after the script's first report is left for
    its commands to read.
    """
    variables = [
        f"{name}={word(path if path.startswith(('/', '~/')) else f'~/{path}')}" for name, path in paths.items()
    ]
    return "\n".join(["{", *variables, ANSWER, body, "exit", "}", ""])


def word(path: str) -> str:
    """Quote a path for `sh`. Only a leading `~/` keeps its meaning.

    >>> print(word("~/my env"), word("$(date)"))
    "$HOME"/'my env' '$(date)'
    """
    return f'"$HOME"/{shlex.quote(path[2:])}' if path.startswith("~/") else shlex.quote(path)
