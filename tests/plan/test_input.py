"""The planning commands accept usual spellings, print user text literally, and reject oversized input."""

import json
import shlex
from pathlib import Path

import pytest

from paceline import cli
from paceline.costs import profile_file, units
from paceline.errors import JobError

PLAN = "plan 2,64,4,32,100 --batch 4 --devices 2"
CONFIG = {"model_type": "gpt2", "n_embd": 64.0, "n_head": "4", "n_layer": 2, "vocab_size": 100}
H100 = profile_file.place("h100").read_text("utf-8")


@pytest.fixture
def run(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def output(command, code=0):
        actual, captured = cli.run(shlex.split(command)), capsys.readouterr()
        assert actual == code, captured.err
        return captured.err if code else captured.out

    return output


@pytest.mark.parametrize(
    ("kind", "value", "accepted", "rejected"),
    [
        (units.Seconds, 600, ["10m", "10 Mins", "600 SEC", "600000 milliseconds"], ["10", "1,5 h"]),
        (units.Bytes, 8e9, ["8gb", "8G", "8 gigabytes", "8\u00a0GB"], ["8 Gb", "8 Gib", "8 gbit"]),
        (units.BitsPerSecond, 2e7, ["20mbit", "20 mbps", "20 MBit / sec"], ["20 mb/s", "20 MBps", "20 MB/S"]),
        (units.BytesPerSecond, 2e9, ["2 gb/s", "2 GByte/s"], ["2 Gb/s", "2 gbps"]),
        (units.FlopsPerSecond, 3e12, ["3 tflops", "3 TFLOPs", "3 teraflops"], ["3 TFLOP"]),
        (units.Count, 4_100_000, ["4.1m", "4,100,000", "4.1 Million"], ["4,1", "4e", "4.1"]),
        (units.Number, 7e9, ["7b"], ["1m"]),
        (units.Watts, 1e3, ["1 kw", "1000 Watts"], ["1 mw"]),
    ],
)
def test_units_are_lenient_unless_ambiguous(kind, value, accepted, rejected):
    assert {kind(text) for text in accepted} == {value}
    for text in rejected:
        with pytest.raises(units.UnitError):
            kind(text)


@pytest.mark.parametrize(
    ("command", "typed", "clean"),
    [
        (PLAN, "--on A100_40GB --for COST --price $2", "--on a100-40gb --for cost --price 2"),
        (f"{PLAN} --on h100", "--precision BFloat16 --margin 25%", "--precision bf16 --margin 0.25"),
        (f"{PLAN} --on h100", "--schedule Zero_Bubble --recompute off", "--schedule zero-bubble --recompute none"),
        (f"{PLAN} --on h100", "--network InfiniBand-400G --practice FSDP", "--practice fsdp"),
        (f"{PLAN} --on h100", "--micro_batch 2 --Tokens 300m", "--micro-batch 2 --tokens 3e8"),
        ("plan 2,64,4,32,100 --batch 4", "--on 'A100: 1, L4: 1'", "--on a100:1,l4:1"),
        ("describe 2,64,4,32,100", "--optimizer sgd --batch 1,024", "--optimizer SGD --batch 1024"),
        ("calc", "AllReduce --help", "all-reduce --help"),
        ("hardware --json", "H100", "h100"),
        ("calc", "TopK --elements 100 --share 1% --json", "top-k --elements 100 --share 1% --json"),
    ],
)
def test_spellings_give_the_same_output(run, command, typed, clean):
    assert run(f"{command} {typed}") == run(f"{command} {clean}")


@pytest.mark.parametrize(("block", "size"), [("", 1016), ("--block 100", 1040), ("--block 0", 1000)])
def test_codec_block_size(run, block, size):
    assert json.loads(run(f"calc codec --elements 1k --codec INT8 {block} --json"))["results"][0]["value"] == size


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r")])
def test_files_saved_on_other_systems(run, encoding, newline):
    Path("CONFIG.JSON").write_text(json.dumps(CONFIG, indent=1), encoding, newline=newline)
    Path("GPU.TOML").write_text(H100, encoding, newline=newline)
    ours, expected = run("describe CONFIG.JSON --on GPU.TOML"), run("describe 2,64,4,2048,100 --on h100")
    assert ours.splitlines()[1:] == expected.splitlines()[1:]
    assert 'name = "h100"' in run("hardware GPU.TOML")


def test_a_misspelled_choice_gets_a_suggestion(run):
    assert "did you mean 'bf16'" in run(f"{PLAN} --on h100 --precision bf17", code=2)


def test_profile_keys_and_units():
    device = {"name": "x", "Kind": "GPU", "cores": "0", "memory-bytes": "80 GB", "copy_bytes_per_s": "1 TB/s"}
    table = {"name": "x", "measured_on": "2025-01-01", "devices": [device | {"peak_flops": {"BF16": "3 tflops"}}]}
    (loaded,) = profile_file.from_table(table).devices
    assert (loaded.kind, loaded.memory_bytes, loaded.peak_flops) == ("gpu", 80e9, {"bfloat16": 3e12})
    with pytest.raises(JobError, match="spelled in two ways"):
        profile_file.from_table(table | {"NAME": "y"})


def test_names_are_not_markup(run):
    model, device = "try[lora]:smile:", r"[/x]$\bad$"
    Path(model).mkdir()
    Path(model, "config.json").write_text(json.dumps(CONFIG))
    Path("gpu.toml").write_text(H100.replace('"h100"', f"'{device}'"), "utf-8")
    for command in ("describe --on gpu.toml", "plan --on gpu.toml:1", "plan --on gpu.toml:1,l4:1 --picture P.SVG"):
        output = run(f"{command} {model} --batch 2")
        assert model in output
        assert device in output
    assert device in Path("P.SVG").read_text("utf-8")


@pytest.mark.parametrize(
    ("command", "limit"),
    [
        ("describe deep.json", "32 levels"),
        ("hardware deep.toml", "32 levels"),
        ("plan 1e9,64,4,32,100 --on h100", "10,000"),
        ("describe 2,1e200,4,32,100", "1,000,000,000"),
        ("describe 2,64,4,32,100 --batch 1e300", "1,000,000,000"),
        ("plan 2,64,4,32,100 --on h100:800000,l4:8", "32,768"),
        pytest.param("calc uneven-pipeline --micro-batches 1 --stage-times 1s" + ",1s" * 2000, "2000", id="list"),
    ],
)
def test_oversized_input_names_the_limit(run, command, limit):
    Path("deep.json").write_text("[" * 5000 + "]" * 5000)
    Path("deep.toml").write_text("a=" + "[" * 5000 + "]" * 5000)
    assert limit in run(command, code=2)
