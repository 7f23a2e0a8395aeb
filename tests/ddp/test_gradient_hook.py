"""`compress_gradients` under real DDP and Gloo. Three processes run all cases once, in groups of one, two and three."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from paceline.ddp.backend.gradient_hook import compress_gradients
from paceline.errors import ModelError
from tests.ddp.gradient_hook_ranks import SETTINGS, SPIKE_CODECS, SPIKES, STEPS, local_gradients

ROOT = Path(__file__).parents[2]

Gradients = dict[str, Tensor]
Results = list[dict[Any, Any]]
"""What each rank of a group has seen, by case."""


@pytest.fixture(scope="module")
def results_by_size(tmp_path_factory: pytest.TempPathFactory) -> dict[int, Results]:
    folder = tmp_path_factory.mktemp("ranks")
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    with contextlib.ExitStack() as stack:
        processes = []
        for rank in range(3):
            command = [sys.executable, "-m", "tests.ddp.gradient_hook_ranks", str(rank), str(folder)]
            processes.append(stack.enter_context(subprocess.Popen(command, cwd=ROOT, env=environment)))
            stack.callback(processes[-1].kill)
        assert [each.wait(240) for each in processes] == [0, 0, 0]
    saved = [torch.load(folder / f"{rank}.pt") for rank in range(3)]
    return {size: [each[size] for each in saved if size in each] for size in (1, 2, 3)}


@pytest.fixture(params=[2, 3], ids=["two ranks", "three ranks"])
def ranks(request: pytest.FixtureRequest, results_by_size: dict[int, Results]) -> Results:
    return results_by_size[request.param]


def assert_equal(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


def agreed(ranks: Results, case: Any, part: str = "") -> Any:
    """Return a case's gradients, which must be the same on all ranks."""
    first, *others = [each[case][part] if part else each[case] for each in ranks]
    for other in others:
        assert_equal(other, first)
    return first


def mean(size: int, step: int, name: str) -> Tensor:
    return torch.stack([local_gradients(rank, step)[name] for rank in range(size)]).mean(0)


def error(found: Tensor, expected: Tensor) -> float:
    return float((found.float() - expected).norm() / expected.norm())


def assert_compressed(steps: list[Gradients], size: int, limit: float) -> None:
    for step, gradients in enumerate(steps):
        torch.testing.assert_close(gradients["bias"], mean(size, step, "bias"))
        for name in "large", "last":
            assert limit / 20 < error(gradients[name], mean(size, step, name)) < limit


@pytest.mark.parametrize(
    ("codec", "limit"),
    [("16bit", 1e-4), ("8bit", 0.02), ("int8", 0.02), ("4bit", 0.25), ("2bit", 0.8), ("1bit", 1.5)],
)
def test_ranks_agree_on_an_average_with_the_codecs_precision(ranks: Results, codec: str, limit: float) -> None:
    steps = agreed(ranks, codec)
    assert_compressed(steps, len(ranks), limit)
    assert error(steps[0]["tiny"], mean(len(ranks), 0, "tiny")) < limit, "no scale spans two parameters"


def test_a_cast_rounds_short_vectors_too(ranks: Results) -> None:
    for name, gradient in agreed(ranks, "bf16")[0].items():
        assert 1e-4 < error(gradient, mean(len(ranks), 0, name)) < 0.01


@pytest.mark.parametrize("setting", SETTINGS)
def test_rounding_errors_return_in_the_next_step(ranks: Results, setting: str) -> None:
    """The total of any number of steps has the error of one, also when DDP rebuilds its buckets after the first."""
    steps = agreed(ranks, setting)
    assert_compressed(steps, len(ranks), 0.25)
    for name in "large", "last":
        errors = torch.stack([each[name] - mean(len(ranks), step, name) for step, each in enumerate(steps)])
        total_errors = errors.cumsum(0).flatten(1).norm(dim=1)
        assert total_errors.max() < 1.2 * total_errors[0]


@pytest.mark.parametrize("setting", SETTINGS)
def test_a_model_may_mix_float32_and_bfloat16(ranks: Results, setting: str) -> None:
    steps = agreed(ranks, (setting, "bfloat16"))
    assert steps[-1]["last"].dtype == torch.bfloat16
    assert_compressed(steps, len(ranks), 0.25)


def test_sparse_and_complex_gradients_stay_exact(ranks: Results) -> None:
    assert ranks[0]["sparse", "4bit"].is_sparse
    for each in ranks:
        torch.testing.assert_close(each["sparse", "4bit"].to_dense(), each["sparse", "none"].to_dense())
    for found, plain in zip(agreed(ranks, ("complex", "4bit")), ranks[0]["complex", "none"], strict=True):
        torch.testing.assert_close(found["last"], plain["last"])
        assert error(found["large"], plain["large"]) > 0.01


def test_passes_under_no_sync_are_sent_with_the_next_one(ranks: Results) -> None:
    expected = mean(len(ranks), 0, "large") + mean(len(ranks), 1, "large")
    assert 0.001 < error(agreed(ranks, "no_sync")["large"], expected) < 0.02


def test_the_residual_of_an_accumulated_gradient_returns_in_the_next_step(ranks: Results) -> None:
    errors = torch.stack(agreed(ranks, "accumulation")) - local_gradients(0, 0)["large"]
    assert errors.sum(0).norm() < 1.3 * errors[0].norm()


@pytest.mark.parametrize("case", ["in place", "through .data", "zeroed", "bucket views"])
def test_a_skipped_step_leaves_no_trace(ranks: Results, case: str) -> None:
    assert_equal(agreed(ranks, ("skips", case)), agreed(ranks, ("no skips", "in place")))


def test_an_update_through_data_keeps_its_error_feedback(ranks: Results) -> None:
    assert_equal(agreed(ranks, ("no skips", "through .data")), agreed(ranks, ("no skips", "in place")))


@pytest.mark.parametrize("case", ["one part", "frozen part"])
def test_each_parameter_follows_its_own_updates(ranks: Results, case: str) -> None:
    for found, plain in zip(agreed(ranks, case), agreed(ranks, ("no skips", "in place")), strict=True):
        assert_equal(found["large"], plain["large"])
        assert not torch.equal(found["last"], plain["last"])


def test_the_residual_of_an_unused_parameter_waits(ranks: Results) -> None:
    first, unused, partly_used, last = agreed(ranks, "unused")
    assert "large" not in unused
    repeated = mean(len(ranks), 0, "large")
    expected = 2 * repeated + local_gradients(0, 2)["large"] / len(ranks)
    total = first["large"] + partly_used["large"] + last["large"]
    assert (total - expected).norm() < 1.2 * (first["large"] - repeated).norm()


@pytest.mark.parametrize("codec", SPIKE_CODECS)
@pytest.mark.parametrize("case", [*SPIKES, "one rank", "on a device"])
def test_the_rounding_error_of_a_spike_does_not_reach_the_next_step(ranks: Results, case: str, codec: str) -> None:
    expected = mean(len(ranks), 0, "large")
    usual_error = error(agreed(ranks, ("no spike", codec))["large"], expected)
    assert error(agreed(ranks, (case, codec))["large"], expected) < (4 if case == "fading" else 1.5) * usual_error


@pytest.mark.parametrize(("case", "name"), [("nan", "large"), ("inf", "last"), ("bias", "bias"), ("device", "large")])
def test_an_overflow_reaches_every_rank_and_leaves_no_residual(ranks: Results, case: str, name: str) -> None:
    _, before, overflowed, after = agreed(ranks, ("overflow", case))
    assert all(each.isfinite().all() for each in before.values())
    assert not overflowed[name].view(-1)[-1].isfinite()
    assert not any(each.any() for each in after.values())


@pytest.mark.parametrize(("codec", "limit"), [("8bit", 0.03), ("auto", 0.8)])
def test_ranks_that_have_joined_add_zeros(ranks: Results, codec: str, limit: float) -> None:
    size = len(ranks)
    steps = ranks[-1]["join", codec]
    assert len(steps) == size + 1
    for each in ranks:
        assert_equal(each["join", codec], steps[: len(each["join", codec])])
    assert 0.001 < error(steps[-1]["large"], local_gradients(size - 1, size)["large"] / size) < limit


@pytest.mark.parametrize(("codec", "limit"), [("8bit", 0.03), ("auto", 0.8)])
def test_a_join_may_divide_by_the_ranks_that_still_train(ranks: Results, codec: str, limit: float) -> None:
    size = len(ranks)
    steps = ranks[-1]["join by training ranks", codec]
    assert error(steps[0]["large"], mean(size, 0, "large")) < limit
    assert error(steps[-1]["large"], local_gradients(size - 1, size)["large"]) < limit
    torch.testing.assert_close(steps[-1]["bias"], local_gradients(size - 1, size)["bias"])


@pytest.mark.parametrize(("codec", "limit"), [("8bit", 0.03), ("auto", 0.8)])
def test_a_jobs_codec_reaches_ranks_without_a_batch(
    results_by_size: dict[int, Results], codec: str, limit: float
) -> None:
    steps = results_by_size[3][-1]["default", codec]["join"]
    assert 0.001 < error(steps[-1]["large"], local_gradients(2, STEPS - 1)["large"] / 3) < limit


@pytest.mark.parametrize(("codec", "limit"), [("8bit", 0.03), ("auto", 0.8)])
def test_a_model_is_pickled_without_paceline_and_its_copies_get_the_jobs_codec(
    results_by_size: dict[int, Results], codec: str, limit: float
) -> None:
    ranks = results_by_size[3]
    assert not ranks[0]["default", codec]["needs paceline"]
    for gradients in agreed(ranks, ("default", codec), "copies"):
        assert 0.001 < error(gradients["large"], mean(3, 1, "large")) < limit


def test_an_accelerator_is_not_waited_for(ranks: Results) -> None:
    assert_compressed(agreed(ranks, ("device", "8bit"), "steps"), len(ranks), 0.02)
    assert ranks[0]["device", "8bit"]["waits"] == 0


def test_auto_compresses_on_an_accelerator(ranks: Results) -> None:
    steps = agreed(ranks, ("device", "auto"), "steps")
    assert 0.1 < error(steps[1]["large"], mean(len(ranks), 1, "large")) < 0.8


def test_buckets_travel_during_the_backward_pass(ranks: Results) -> None:
    events = ranks[0]["trace"]
    assert all(each["trace"] == events for each in ranks)
    assert "gradient" in events[events.index("all_to_all_single") :]
    buckets = 2
    phases = 1 if len(ranks) == 2 else 2
    assert events.count("all_to_all_single") == (buckets + 1) * phases, "only the bias travels apart, exactly"
    assert "all_reduce" not in events


def test_auto_equals_plain_ddp_on_a_fast_link(ranks: Results) -> None:
    steps = agreed(ranks, "fast link", "steps")[:STEPS]
    (assert_equal if len(ranks) == 2 else torch.testing.assert_close)(steps, ranks[0]["none"])
    assert not ranks[0]["fast link"]["lines"]


def test_auto_follows_the_link_and_logs_each_change_once(ranks: Results) -> None:
    steps = agreed(ranks, "slow link", "steps")
    is_exact = [error(each["large"], mean(len(ranks), step, "large")) < 1e-6 for step, each in enumerate(steps)]
    assert is_exact == [True] + [False] * 7 + [True] * 4
    compressed, exact = ranks[0]["slow link"]["lines"]
    assert "now takes 2 bits" in compressed
    assert "is exact now" in exact
    assert not any(each["slow link"]["lines"] for each in ranks[1:])


@pytest.mark.parametrize("codec", ["4bit", "auto"])
def test_one_rank_keeps_its_gradients(results_by_size: dict[int, Results], codec: str) -> None:
    assert_equal(results_by_size[1][0][codec], [local_gradients(0, step) for step in range(STEPS)])


def test_the_hook_does_not_keep_its_model_alive(ranks: Results) -> None:
    assert ranks[0]["is freed"]


@pytest.mark.parametrize(
    ("case", "parts"),
    [
        ("unknown", ["JobError", "'4bitt'", "did you mean '4bit'"]),
        ("sparsifying", ["JobError", '"topk:1%"', 'use "auto"']),
        ("number", ["JobError", "codec = 8", '"8bit"']),
        ("second hook", ["ModelError", "already has a communication hook", "remove the other"]),
        ("skipped buckets", ["ModelError", "skip_all_reduce_unused_params=True", "remove"]),
    ],
)
def test_errors_name_the_value_and_the_fix(results_by_size: dict[int, Results], case: str, parts: list[str]) -> None:
    message = results_by_size[1][0]["refusals"][case]
    assert all(part in message for part in parts), message


def test_none_leaves_room_for_another_hook(results_by_size: dict[int, Results]) -> None:
    assert results_by_size[1][0]["refusals"]["after none"] == ""


def test_a_model_without_ddp_is_refused() -> None:
    with pytest.raises(ModelError, match=r"got a Linear.*DistributedDataParallel\(model\)"):
        compress_gradients(torch.nn.Linear(2, 2))  # type: ignore[arg-type]
