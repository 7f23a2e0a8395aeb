"""Hardware profiles: TOML round trips, validation errors and monotonic link times."""

import datetime
import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.costs import profile_file
from paceline.costs.hardware import Device, Host, Link, Model, Profile
from paceline.costs.profile_file import dump, from_table, load, to_table
from paceline.errors import JobError
from paceline.plan.measure.link_curve import curve
from paceline.plan.measure.timing import Sample, summarise

LINK = Link("lan", "tcp", 0.0002, ((1000, 1e8), (1_000_000, 9e8)), {"latency_s": (0.0001, 0.0004)})
PROFILE = Profile(
    name="a host",
    measured_on=datetime.date(2026, 1, 31),
    host=Host("Some CPU", 8, 64_000_000_000, "Linux", "3.11", "2.9"),
    devices=(
        Device("cpu", "cpu", 8, 64_000_000_000, 1.2e10, {"float32": 1e11, "bfloat16": 2e11}),
        Device("card", "gpu", 0, 24_000_000_000, 8e11, {"float32": 2e13}, price_per_hour=1.5),
    ),
    links=(LINK,),
    models=(Model("a.py:build", "cpu", 1000, 4000, 8, 0.01, 0.02, 0.001, "adam", {"forward_s": (0.009, 0.02)}),),
)

names = st.text(st.characters(codec="utf-8", exclude_categories=("Cs",)), max_size=20)
dtypes = st.sampled_from(["float32", "bfloat16", "float16", "a future dtype"])
figures = st.floats(1e-12, 1e18)


@st.composite
def links(draw: st.DrawFn) -> Link:
    """Any link that is allowed: payloads that grow, and times that do not decrease."""
    payloads = sorted(draw(st.sets(st.integers(1, 10**12), min_size=1, max_size=6)))
    times_s = sorted(draw(st.lists(st.floats(1e-9, 1e6), min_size=len(payloads), max_size=len(payloads))))
    rates = tuple((n, 8 * n / t) for n, t in zip(payloads, times_s, strict=True))
    return Link(draw(names), draw(st.sampled_from(["shm", "unix", "tcp"])), draw(st.floats(0, 10)), rates)


@st.composite
def devices(draw: st.DrawFn) -> Device:
    return Device(
        draw(names),
        draw(st.sampled_from(["cpu", "gpu"])),
        draw(st.integers(0, 1024)),
        draw(st.integers(0, 10**15)),
        draw(figures),
        draw(st.dictionaries(dtypes, figures, max_size=3)),
        draw(st.none() | st.floats(0, 1e6)),
        draw(st.dictionaries(names, st.tuples(st.just(0.5), figures.map(lambda x: x + 1)), max_size=3)),
    )


def test_only_dtypes_are_respelled():
    device = Device("card", "gpu", 0, 1, 1.0, {"BF16": 1.0}, spread={"BF16": (0.5, 2.0)})
    (read,) = from_table(to_table(Profile("a host", PROFILE.measured_on, PROFILE.host, (device,), ()))).devices
    assert (read.matmul_flops, read.spread) == ({"bfloat16": 1.0}, device.spread)


@given(
    names,
    st.dates(datetime.date(1000, 1, 1)),
    st.lists(devices(), max_size=2, unique_by=lambda d: d.name),
    st.lists(links(), max_size=2, unique_by=lambda link: link.name),
)
def test_a_profile_is_the_same_after_toml(
    tmp_path_factory: pytest.TempPathFactory,
    name: str,
    day: datetime.date,
    some_devices: list[Device],
    some_links: list[Link],
) -> None:
    profile = Profile(name, day, Host(cpu=name, load=0.5), tuple(some_devices), tuple(some_links))
    path = tmp_path_factory.getbasetemp() / "profile.toml"
    dump(profile, path)
    assert load(path) == profile


def test_a_whole_profile_is_the_same_after_toml(tmp_path: Path) -> None:
    dump(PROFILE, tmp_path / "p.toml")
    assert load(tmp_path / "p.toml") == PROFILE
    assert from_table(to_table(PROFILE)) == PROFILE
    assert os.listdir(tmp_path) == ["p.toml"]
    with pytest.raises(JobError, match="cannot write"):
        dump(PROFILE, tmp_path / "none" / "p.toml")


def test_parts_are_found_by_name() -> None:
    assert PROFILE.link("lan") is LINK
    assert PROFILE.device("card").price_per_hour == 1.5
    assert PROFILE.model("a.py:build").step_s == pytest.approx(0.031)
    with pytest.raises(JobError, match="no link 'lam'; did you mean 'lan'"):
        PROFILE.link("lam")


HEAD = 'name = "a"\nmeasured_on = 2026-01-31\n'
DEVICE = '[[devices]]\nname = "cpu"\nkind = "cpu"\ncores = 2\nmemory_bytes = 1\ncopy_bytes_per_s = 1.0\n'
LAN = '[[links]]\nname = "lan"\nkind = "tcp"\nlatency_s = 0.1\ncurve = [[1000, 1e9]]\n'


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("name = ", "is not TOML"),
        ('workers = 4\nscript = "a.py:fit"', "unknown key 'workers'"),
        ("", "name is missing"),
        ('name = "a"', "measured_on is missing"),
        ('name = "a"\nmeasured_on = "yesterday"', "measured_on = 'yesterday'"),
        (HEAD + "link = []", "unknown key 'link'; did you mean 'links'"),
        (HEAD + "links = 3", r"links = 3; write each table below \[\[links\]\]"),
        (HEAD + "links = [3]", r"links\[0\] = 3; give a table"),
        (HEAD + "host = 3", "host = 3; give a table"),
        (
            HEAD + DEVICE.replace('"cpu"\ncores', '"gpv"\ncores'),
            r"devices\[0\].kind = 'gpv' is not known; did you mean 'gpu'",
        ),
        (
            HEAD + DEVICE.replace("= 1.0", '= "fast"'),
            r"devices\[0\].copy_bytes_per_s = 'fast'; 'fast' is not a rate in bytes",
        ),
        (HEAD + DEVICE.replace("= 1.0", "= 0.0"), r"devices\[0\].copy_bytes_per_s = 0.0; .* more than 0"),
        (HEAD + DEVICE + "[devices.matmul_flops]\nfloat32 = inf", r"devices\[0\].matmul_flops.float32 = inf"),
        (HEAD + DEVICE + "[devices.spread]\na = [2.0, 1.0]", r"devices\[0\].spread of a = \[2.0, 1.0\]"),
        (HEAD + DEVICE + DEVICE, "devices holds 'cpu' 2 times"),
        (HEAD + LAN.replace("0.1", "nan"), r"links\[0\].latency_s = nan"),
        (HEAD + LAN.replace("latency_s = 0.1\n", ""), r"links\[0\].latency_s is missing"),
        (HEAD + LAN + LAN.replace("[[1000, 1e9]]", "[]"), r"links\[1\].curve is empty"),
        (HEAD + LAN.replace("[1000, 1e9]", "[1000]"), r"links\[0\].curve = \[\[1000\]\]; Expected `array` of length 2"),
        (HEAD + LAN.replace("1000,", "0,"), r"links\[0\].curve's payload = 0"),
        (HEAD + LAN.replace("[1000, 1e9]", "[9, 1e9], [9, 1e9]"), r"links\[0\].curve has 9 bytes after 9"),
        (HEAD + LAN.replace("[1000, 1e9]", "[1, 8.0], [10, 800.0]"), "10 bytes take 0.1 s, less than the 1 s of 1"),
    ],
)
def test_a_bad_profile_is_refused_with_the_place_and_the_value(tmp_path: Path, text: str, what: str) -> None:
    path = tmp_path / "bad.toml"
    path.write_text(text)
    with pytest.raises(JobError, match=what) as caught:
        load(path)
    assert "bad.toml" in caught.value.what
    assert caught.value.fix


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(JobError, match=r"no hardware profile .*; make one with `paceline bench`"):
        load(tmp_path / "none.toml")
    with pytest.raises(JobError, match="Is a directory"):
        load(tmp_path)
    (tmp_path / "binary").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(JobError, match="is not TOML"):
        load(tmp_path / "binary")


@given(links(), st.floats(0, 1e13), st.floats(0, 1e13))
def test_a_larger_payload_never_takes_less_time(link: Link, one: float, other: float) -> None:
    small, large = sorted((one, other))
    assert link.latency_s <= link.transfer_s(small) <= link.transfer_s(large) * (1 + 1e-9)


@given(links())
def test_at_the_payloads_of_the_curve_the_time_is_the_measured_one(link: Link) -> None:
    for payload, rate in link.curve:
        assert link.busy_s(payload) == pytest.approx(8 * payload / rate)
    assert link.transfer_s(0) == link.latency_s
    first, last = link.curve[0], link.curve[-1]
    assert link.busy_s(first[0] / 2) == pytest.approx(4 * first[0] / first[1])
    assert link.busy_s(last[0] * 3) == pytest.approx(24 * last[0] / last[1])
    with pytest.raises(JobError, match="-1 bytes over link"):
        link.transfer_s(-1)


def test_between_payloads_the_time_is_interpolated_in_log_space() -> None:
    assert Link("a", "tcp", 0.0, ((100, 800.0), (10_000, 8000.0))).busy_s(1000) == pytest.approx(10**0.5)


@given(st.lists(st.floats(1e-7, 1e3), min_size=4, max_size=4))
def test_any_measured_times_make_a_link(times_s: list[float]) -> None:
    samples = {
        size: Sample(t, t / 2, t * 2) for size, t in zip((1000, 64_000, 10**6, 16 * 10**6), times_s, strict=True)
    }
    rates, spreads = curve(samples)
    link = Link("noisy", "tcp", 0.0, rates, spreads)
    assert link.busy_s(1000) == pytest.approx(times_s[0], rel=1e-3)
    assert link.busy_s(16 * 10**6) == pytest.approx(max(times_s), rel=1e-3)


@given(st.lists(st.floats(1e-6, 1e6), min_size=1))
def test_a_spread_holds_the_median(values: list[float]) -> None:
    found = summarise(values)
    assert min(values) <= found.low <= found.median <= found.high <= max(values)
    assert found.rate(1.0).low <= found.rate(1.0).median <= found.rate(1.0).high


def test_costs_and_the_command_need_no_torch() -> None:
    code = "import sys, paceline.costs, paceline.plan.measure.command as c; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[2], check=False).returncode == 0


@pytest.mark.parametrize("name", profile_file.shipped())
def test_a_shipped_profile_says_where_it_is_from(name: str) -> None:
    profile = profile_file.find(name)
    assert profile.name == name
    for device in profile.devices:
        assert device.source
        assert device.memory_bytes_per_s == 2 * device.copy_bytes_per_s
        for dtype, flops in device.matmul_flops.items():
            assert 0.5 <= flops / device.peak_flops[dtype] <= 0.95
    for link in profile.links:
        assert link.source
        assert link.transfer_s(10**9) > link.transfer_s(10**6)


def test_built_in_link_and_device_types() -> None:
    every = [profile_file.find(name) for name in profile_file.shipped()]
    kinds = {link.kind for profile in every for link in profile.links}
    assert kinds >= {"nvlink", "fabric", "pcie", "rdma", "ethernet", "wan"}
    assert {"v100", "a100", "h100", "h200", "b200", "mi300x", "l4", "cpu-host"} <= set(profile_file.shipped())
    assert profile_file.find("h100").device("h100").reached_flops("float16") == pytest.approx(0.8 * 989.5e12)


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda: profile_file.find("a10"), "no hardware 'a10'"),
        (lambda: profile_file.find("none.toml"), "no hardware profile"),
        (lambda: profile_file.find("v100").device("v100").reached_flops("bfloat16"), "no rate of bfloat16"),
        (
            lambda: Device("x", "gpu", 0, 1, 1.0, {"float32": 2.0}, peak_flops={"float32": 1.0}),
            "above the peak",
        ),
        (lambda: Device("x", "gpu", 0, 1, 1.0, power_w=0.0), "power_w"),
    ],
)
def test_invalid_hardware_is_rejected(call, says: str) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(JobError, match=says):
        call()
