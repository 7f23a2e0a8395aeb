"""Sort environment variables into the program's settings, secrets, and those that describe one machine."""

import os
import re
from enum import Enum, auto

from paceline.launching.project import rules


class Kind(Enum):
    """Only a `SETTING` reaches a host without `--env`."""

    SETTING = auto()
    SECRET = auto()
    MACHINE = auto()


def _any_of(*patterns: str) -> re.Pattern[str]:
    return re.compile("|".join(patterns), re.ASCII)


MACHINE_NAME = _any_of(
    # The account, its shell and its desktop.
    "_|PATH|HOME|USER|USERNAME|LOGNAME|SHELL|SHLVL|PWD|OLDPWD|HOST|HOSTNAME|HOSTTYPE|OSTYPE|MACHTYPE|MAIL|TZ",
    "TMP|TMPDIR|TEMP|DISPLAY|XAUTHORITY|EDITOR|VISUAL|BROWSER|PAGER|LESS|LESSOPEN|LESSCLOSE|LS_COLORS|LINES|COLUMNS",
    "TERM|TERM_PROGRAM.*|TERMINFO.*|COLORTERM|TMUX.*|STY|PS[0-4]|PROMPT_COMMAND|HIST(SIZE|FILE|CONTROL|FILESIZE)|IFS",
    "(BASH|ZSH|SSH|SUDO|XDG|DBUS|WAYLAND|GPG|GIT|VSCODE|WSL|MOTD|LC|JPY)_.*|BASHOPTS|SHELLOPTS|KRB5.*|MPLBACKEND|__.*",
    # Where its software is.
    "(LD|DYLD|GLIBC|MALLOC|CONDA|_CONDA|_CE|MAMBA|PYENV|PIP|UV|POETRY|PIXI|NVM|NIX|LMOD|SPACK)_.*|VIRTUAL_ENV.*",
    "(MAN|INFO|C|CLASS|MODULE|LIBRARY_|PKG_CONFIG_|C_INCLUDE_|CPLUS_INCLUDE_|CMAKE_PREFIX_|CUDA_|ROCM_)PATH",
    "MPLCONFIGDIR",
    "CC|CXX|(C|CXX|CPP|LD)FLAGS|LOADEDMODULES|TORCH_CUDA_ARCH_LIST|(PYTHON|PYTORCH|CUDA|CUDNN|CUBLAS).*_VERSION",
    "PYTHON(PATH|HOME|USERBASE|NOUSERSITE|STARTUP|PYCACHEPREFIX|DONTWRITEBYTECODE|UNBUFFERED|_EXEC)|PACELINE_.*",
    # Its devices and cores.
    ".*_VISIBLE_DEVICES|CUDA_DEVICE_ORDER|(CUDA_MPS|NV|HSA|ZE|OMP|GOMP|KMP)_.*|NVIDIA_(?!TF32).*|ATEN_CPU_CAPABILITY",
    ".*_(NUM|MAX|MAXIMUM)_THREADS|MKL_(DYNAMIC|THREADING_LAYER)|MAX_JOBS",
    # Its network, and what it has downloaded already.
    "(?i:(http|https|ftp|all|no)_proxy)|SSL_CERT_(FILE|DIR)|.*_CA_BUNDLE|(NCCL|GLOO|UCX|FI)_.*|HF_ENDPOINT",
    "(HF_HUB|HF_DATASETS|TRANSFORMERS)_OFFLINE",
    # Its place in a cluster.
    "(SLURM|PBS|LSB|OMPI|PMI|PMIX|I_MPI|KUBERNETES|TORCHELASTIC|PET|RUNPOD|VAST)_.*|MASTER_(ADDR|PORT)|ROLE_NAME",
    "((LOCAL|GROUP|ROLE|NODE)_)?(RANK|WORLD_SIZE)",
)
FOLDER_NAME = re.compile(r".*(HOME|CACHE|TMP|TEMP|SCRATCH)(_?(DIR|PATH|ROOT|FOLDER))?")
"""With an absolute path as its value. USE_CACHE=1 is a setting."""

LOCALE = re.compile(r"(C|POSIX|[a-z]{2,3}_[A-Z]{2})([.@:].*)?")
"""LANG=de is a setting of a program, and LANG=de_DE.UTF-8 describes a machine."""

NATIVE_NAME = _any_of(
    "(PYTORCH|TORCH|CUDA|CUDNN|ONEDNN|DNNL|MIOPEN|ROCBLAS|HIPBLASLT|TRITON|NVTE|TOKENIZERS|TF|XLA)_.*|CUBLAS.*",
    "NVIDIA_TF32_OVERRIDE|MKL_CBWR|PYTHON(HASHSEED|OPTIMIZE|WARNINGS|UTF8|IOENCODING|SAFEPATH|INTMAXSTRDIGITS)",
)
"""The interpreter and compiled libraries read these settings without `os.environ`."""

PASSWORD_NAME = re.compile(r".*(PASSWORD|PASSWD|PASSPHRASE|SECRET|_PWD$|(^|_)PIN$).*")
CREDENTIAL_NAME = _any_of(
    r".*(CREDENTIAL|WEBHOOK|CONNECTION_STRING|(API|ACCESS|PRIVATE|SIGNING|ENCRYPTION)_?(KEY|TOKEN)).*",
    r"(.*_)?(KEY|PASS|PW|PAT|AUTH|AUTHORIZATION|BEARER|JWT|COOKIES?|DSN|CREDS)(_(\d+|B64|BASE64|JSON|READ|WRITE|HEADER))?",
    r".*TOKEN(_(\d+|B64|BASE64|JSON|READ|WRITE|RO|RW|PROD|DEV|OLD|NEW|BACKUP))?",
)
VOCABULARY_NAME = _any_of(
    r"(.*_)?(PAD|EOS|BOS|UNK|SEP|CLS|MASK|STOP|START|END|IMAGE|SPECIAL|PLACEHOLDER|INITIALIZER|PER|NEXT|FIRST|LAST)_TOKEN",
    r"(.*_)?(TEXT|LABEL|IMAGE|AUDIO|INPUT|OUTPUT|TARGET|PROMPT|RESPONSE|SORT|GROUP|METRIC|LOSS|MONITOR|SPLIT|COLUMN"
    r"|MODEL|TASK|DATASET|CONFIG|PRIMARY)_KEY",
    r"(.*_)?(FORWARD|BACKWARD|FIRST|SECOND|SINGLE)_PASS",
)
"""These look like credentials, but are the words of machine learning."""

SWITCH = re.compile(r"true|false|yes|no|on|off|none|-?\d{1,4}(\.\d+)?", re.IGNORECASE)

SECRET_VALUE = _any_of(
    r"://([^/\s:@]*:[^\s@]+|[^/\s@]{20,})@",  # A URL with a password, or with a token in place of the user.
    r"(?i:(password|passwd|pwd|secret|(api|access|account)[-_]?key)[\"']?\s*[=:]\s*\S)",
    r"(?i:([?&](\w*token|key|sig|[\w-]*signature)=|(token|authorization)[\"']?\s*[=:]\s*[\"']?)[\w%.+/-]{12})",
    r"\b(Bearer|Basic) [\w.+/=-]{16}|\beyJ[\w-]{8,}\.eyJ|PRIVATE KEY",
    r"\b(hf_|gh[pousr]_|npm_|gsk_|r8_|[sr]k_live_|dapi|AIza)[A-Za-z0-9]{20}|\b(sk|glpat|xox[a-z]|pypi)-[\w-]{20}",
    r"\bA[KS]IA[A-Z0-9]{16}|hooks\.slack\.com/|/api/webhooks/",
)


def kind_of(name: str, value: str) -> Kind:
    """Classify a variable. In doubt, a name that looks like a credential is a secret.

    >>> [kind_of(*each.split("=")).name for each in ("MAX_TOKENS=512", "HF_TOKEN=abc", "HF_HOME=/data")]
    ['SETTING', 'SECRET', 'MACHINE']
    """
    if _describes_machine(name, value):
        return Kind.MACHINE
    return Kind.SECRET if is_secret(name, value) else Kind.SETTING


def is_secret(name: str, value: str) -> bool:
    """Return whether the name or the value of a variable suggests a credential."""
    if not value:
        return False
    name = name.upper()
    if PASSWORD_NAME.fullmatch(name):
        return True
    if CREDENTIAL_NAME.fullmatch(name) and not (VOCABULARY_NAME.fullmatch(name) or SWITCH.fullmatch(value)):
        return True
    return SECRET_VALUE.search(value) is not None or rules.holds_secret(os.fsencode(value))


def _describes_machine(name: str, value: str) -> bool:
    if MACHINE_NAME.fullmatch(name) or not re.fullmatch(r"[\w.-]+", name, re.ASCII):  # Bash exports functions too.
        return True
    if name in ("LANG", "LANGUAGE"):
        return LOCALE.fullmatch(value) is not None
    return value.startswith(("/", "~")) and bool(FOLDER_NAME.fullmatch(name) or NATIVE_NAME.fullmatch(name))
