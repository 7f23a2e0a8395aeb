"""Settings as people type them, input limits, and settings that a backend overrides."""

import re

import pytest

from paceline import cli
from paceline.cli.entry_point import settings_as_sets
from paceline.cli.training import job_from_arguments
from paceline.config.local_sgd import Outer
from paceline.config.presets import PRESETS
from paceline.errors import JobError
from paceline.job import job, to_table, with_sets
from paceline.utils.user_input import MAX_FILE_BYTES

SAME = [
    ("when", "BSP", "bsp"), ("when", "ASP: Inverse", "asp:inverse"), ("when", "quorum:1,100ms", "quorum:1,0.1"),
    ("when", "SSP:Slack=2", "ssp:2"), ("via", "All_Reduce", "allreduce"), ("via", "Gossip:RING", "gossip:ring"),
    ("via", "Servers", "servers"), ("codec", "Top-K:1%", "topk:1%"), ("codec", "BF16", "half:bf16"),
    ("codec", "None", "none"), ("codec_down", "INT8", "int8"), ("preset", "Local_SGD", "local-sgd"),
    ("lease_s", "2 min", 120), ("piece_bytes", "4MB", 4_000_000), ("link_bits_per_s", "20mbit", 2e7),
    ("workers", "2-8", "2:8"), ("servers", "Co-located", "colocated"), ("tls", "true", "on"), ("every", "AUTO", "auto"),
    ("save_every", "500 steps", 500), ("patch_torch", "off", False), ("network", "10mbit, 20ms", "10mbit 20ms"),
    ("on_failure", "Restart", "restart"), ("when", "Sync", "bsp"), ("when", "async:inverse", "asp:inverse"),
]  # fmt: skip


@pytest.mark.parametrize(("key", "typed", "clean"), SAME)
def test_spellings_mean_the_same_as_keyword_and_flag(key, typed, clean):
    flag = f"{key.upper().replace('_', '-')}={typed}"
    assert job(**{key: typed}) == job(**with_sets({}, (flag,))) == job(**{key: clean})


@pytest.mark.parametrize(
    ("settings", "fix"),
    [
        ({"via": "ddp"}, "did you mean 'allreduce'.* --ddp"),
        ({"via": "server"}, "did you mean 'servers'"),
        ({"servers": "collocated"}, "colocated"),
        ({"tp_plan": {}}, "did you mean 'tensor_plan'"),
    ],
    ids=str,
)
def test_another_name_gets_a_suggestion(settings, fix):
    with pytest.raises(JobError) as raised:
        job(**settings)
    assert re.search(fix, raised.value.fix)


def test_outer_class_names_keep_pytorch_defaults():
    assert Outer.parse("Adam:lr=0.1").settings == {"lr": 0.1}
    assert Outer.parse("Adam:0.1") == Outer.parse("adam:0.1")
    assert Outer.parse("adamw:lr=0.1").name == "AdamW"


def test_spellings_of_one_interface_only():
    assert job(codec=None, slow={1: "2x"}) == job(slow={1: 2})
    assert settings_as_sets(["train", "--no-patch-torch", "a.py"]) == [
        "train",
        "--set",
        "patch_torch=false",
        "a.py",
    ]
    with pytest.raises(JobError, match="save_every: 'epoch'"):
        job(save_every="epoch")


def test_a_minus_sign_is_not_a_hyphen():
    with pytest.raises(JobError, match="replicas"):
        job(replicas="-1")


def test_a_renamed_key_is_an_error_that_names_the_new_one():
    with pytest.raises(JobError, match="did you mean 'on_failure'"):
        job(on_loss="continue")


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_job_files_as_editors_save_them(tmp_path, encoding, newline):
    text = '# a comment\nSave-Every = "10m"\nname = "Größe"\n[args]\nLR = 1\nprompt = """a\nb\\r"""'
    (tmp_path / "JOB.TOML").write_text(text, encoding, newline=newline)
    found = job_from_arguments(str(tmp_path / "JOB.TOML"), None)
    assert (found.saves[1], found.name, found.args) == (600, "Größe", {"LR": 1, "prompt": "a\nb\r"})


@pytest.mark.parametrize(
    ("key", "value", "via"),
    [
        ("when", "bsp", "shared"),
        ("when", "asp:inverse", "shared"),
        ("servers", 2, "allreduce"),
        ("servers", "colocated", "gossip"),
    ],
)
def test_a_setting_that_the_backend_overrides_is_refused(key, value, via):
    with pytest.raises(JobError, match=f"{key} = {value} has no effect"):
        job(via=via, **{key: value})


def test_defaults_and_presets_are_not_overridden():
    for settings in [{"via": "shared"}, {"via": "allreduce", "servers": 1}, *({"preset": name} for name in PRESETS)]:
        job(**to_table(job(**settings)))


def test_input_beyond_a_limit_gets_an_error(tmp_path, capsys):
    deep = "[" * 5000 + "]" * 5000
    (tmp_path / "deep.toml").write_text(f"a = {deep}")
    (tmp_path / "large.toml").write_text(" " * (MAX_FILE_BYTES + 1))
    for argv, limit in [
        (["train", str(tmp_path / "deep.toml")], "32 levels"),
        (["train", str(tmp_path / "large.toml")], "16 MB"),
        (["train", "a.py:f", "--args.x", deep], "32 levels"),
        (["train", "a.py:f", "--name", "x" * 300], "255 bytes"),
        (["train", "a.py:f", "--workers", "100000000"], "1,000,000"),
        (["simulate", "--examples", str(10**15)], "10,000,000"),
    ]:
        assert cli.run(argv) == 2
        assert limit in capsys.readouterr().err


def test_errors_print_the_users_text_literally(capsys):
    assert cli.run(["show", "[/bold]:smile:"]) == 2
    assert "[/bold]:smile:" in capsys.readouterr().err
