"""With passes in turn, only a pass's owner computes its frozen calls, and the result stays that of one process."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from paceline.errors import CheckFailed
from paceline.protocol.findings import Precaution
from tests.machines.frozen_loops import LATE, PASSES, STEPS, Encoder, Loop, Probe, compare, diffusion, on_machines
from tests.support.terminals import execute

LARGE = 9000
"""A row of this width is too large to be sent unasked."""

both_sizes = pytest.mark.parametrize("width", [4, LARGE], ids=["small", "large"])


def last_calls(calls):
    return [sum(each[-1].values()) for each in calls]


def predicts_velocity(loop, x):
    with torch.inference_mode():
        mean, spread = loop.encoder(torch.cat([x, x])).chunk(2)
    latents = mean + spread.clamp(-1, 1).exp() * torch.randn(mean.shape, dtype=mean.dtype)
    latents *= 0.5
    noise = torch.randn_like(latents)
    loss = F.mse_loss(loop.model(0.8 * latents + 0.6 * noise), 0.8 * noise - 0.6 * latents)
    loss.backward()
    return loss.detach()


def widened(loop, x):
    return x[:, :1].expand(-1, loop.model[0].in_features)


def teacher_last(loop, x):
    output = loop.model(widened(loop, x))
    loss = F.kl_div(output.log_softmax(-1), loop.encoder(x).softmax(-1), reduction="batchmean")
    loss.backward()
    return loss.detach()


def reference_model(loop, x):
    with torch.no_grad():
        reference = loop.encoder(x).log_softmax(-1)[:, 0].clone()
    loss = -F.logsigmoid(loop.model(widened(loop, x)).log_softmax(-1)[:, 0] - reference).mean()
    loss.backward()
    return loss.detach()


@both_sizes
@pytest.mark.parametrize("how", ["found", "frozen", "prepared"])
@pytest.mark.parametrize("one_pass", [diffusion, predicts_velocity, teacher_last, reference_model])
def test_each_machine_computes_only_the_calls_of_its_passes(one_pass, how, width):
    assert last_calls(compare("turns", one_pass, how=how, rows=1, width=width)) == [1, 1]


def test_three_machines_compute_each_call_once():
    assert last_calls(compare("three turns", teacher_last, passes=6)) == [2, 2, 2]


@both_sizes
def test_a_second_frozen_model_takes_the_first_ones_output(width):
    def one_pass(loop, x):
        features = loop.encoder(loop.encoder(x)[:, :4] + 1)
        loss = loop.model(features).square().mean()
        loss.backward()
        return loss.detach()

    assert last_calls(compare("turns", one_pass, width=width)) == [2, 2]


def test_a_script_that_reads_each_loss_gets_its_next_call_early():
    def script(loop):
        batches = list(loop.data.flatten(0, 1))
        before_reading = []

        def one_pass(loop, x):
            number = len(before_reading)
            loop.split.shared.preview = lambda distance: batches[number + distance] if distance else x
            loss = diffusion(loop, x)
            before_reading.append(Probe.calls.total())
            return loss.item()

        return loop.train(one_pass), before_reading[-PASSES:]

    expected = Loop().train(diffusion)
    for (seen, weights), before_reading in on_machines("turns", script):
        torch.testing.assert_close((seen, weights), expected, rtol=0, atol=1e-6, check_dtype=False)
        assert before_reading == [1, 1]


# What the script does with an output ----------------------------------------------------------------------------------


def keeps_features(loop, x):
    loop.features = loop.encoder(x)
    loss = loop.model(loop.features).square().mean()
    loss.backward()
    return loss.detach()


@both_sizes
@pytest.mark.parametrize("rank", [0, 1])
def test_one_machine_may_read_an_output_alone(width, rank):
    def one_pass(loop, x):
        loss = keeps_features(loop, x)
        if loop.step >= LATE and loop.is_rank(rank):
            torch.testing.assert_close(loop.features.std().item(), loop.encoder.linear(x).tanh().std().item())
        return loss

    compare("turns", one_pass, width=width)


@both_sizes
def test_a_late_read_gets_the_input_the_mode_and_the_attributes_of_the_call(width):
    def one_pass(loop, x):
        loss = keeps_features(loop, x)
        if loop.step != LATE:
            return loss
        x.zero_()
        loop.encoder.train().scale = 3.0
        loop.features[0, 0] += 1
        values = torch.tensor(loop.features.tolist())
        loop.encoder.eval().scale = 1.0
        return values

    assert last_calls(compare("turns", one_pass, width=width)) == [1, 1]


def test_inference_mode_may_reshape_and_convert_an_output():
    def one_pass(loop, x):
        with torch.inference_mode():
            features = loop.encoder(x).T.reshape(4, 4).reshape(-1).float().to(torch.float64).view(4, 4)
            features = features.T.contiguous().to("cpu")
        loss = loop.model(features.clone()).square().mean()
        loss.backward()
        return loss.detach()

    compare("turns", one_pass)


def test_the_loops_own_batch_norm_keeps_its_statistics():
    def one_pass(loop, x):
        norm = vars(loop).setdefault("norm", nn.BatchNorm1d(4, affine=False).double())
        loop.model(F.batch_norm(loop.encoder(x), norm.running_mean, norm.running_var, training=True)).sum().backward()
        return norm.running_mean.clone()

    compare("turns", one_pass)


@both_sizes
def test_outputs_may_be_kept_until_the_end(width):
    def one_pass(loop, x):
        keeps_features(loop, x)
        loop.kept = [*getattr(loop, "kept", []), loop.features]
        return torch.stack(loop.kept).sum(0) if loop.step == STEPS - 1 else 0.0

    compare("turns", one_pass, width=width)


# What it does with the module -----------------------------------------------------------------------------------------


def moving_average(loop):
    loop.encoder.linear.weight.data.lerp_(loop.model[2].weight.data, 0.1)


@pytest.mark.parametrize(("width", "calls"), [(4, 1), (LARGE, PASSES)])
def test_a_moving_average_is_skipped_only_if_its_output_is_sent(width, calls):
    def one_pass(loop, x):
        loss = keeps_features(loop, x)
        loop.encoder.linear.bias.data.mul_(0.9)
        return loss + loop.features.sum()

    assert last_calls(compare("turns", one_pass, moving_average, width=width)) == [calls] * 2


def test_a_small_output_that_has_not_come_is_awaited_once_the_weights_have_changed():
    def one_pass(loop, x):
        is_first = loop.mesh is not None and loop.split.adaptive.arrangement.runner.rotation.taken == 0
        if is_first and loop.mesh.rank == 1:  # The owner starts only when the other machine is about to read.
            loop.mesh.take(0, "go")
        features = loop.encoder(x)
        loop.encoder.linear.bias.data.mul_(0.9)
        if is_first and loop.mesh.rank == 0:
            loop.mesh.post(1, "go", b"")
        total = features.sum().item()
        loop.model(features).square().mean().backward()
        return total

    assert last_calls(compare("turns", one_pass)) == [1, 1]


@both_sizes
def test_weights_that_change_once_apply_from_the_next_call_on(width):
    compare("turns", keeps_features, lambda loop: loop.step == LATE and moving_average(loop), width=width)


def test_a_module_that_is_converted_after_each_call_keeps_its_outputs():
    def one_pass(loop, x):
        loop.encoder.double()
        features = loop.encoder(x)
        loop.encoder.float()
        loss = loop.model(features).square().mean()
        loss.backward()
        return features.tolist() if loop.step == LATE else 0.0

    compare("turns", one_pass, width=LARGE)


def test_dropout_that_begins_late_gets_the_masks_of_one_process():
    assert last_calls(compare("turns", after_step=lambda loop: loop.encoder.train(loop.step >= LATE))) == [PASSES] * 2


def test_another_attribute_is_learned_anew():
    def after_step(loop):
        loop.encoder.scale = 2.0 if loop.step >= LATE - 1 else 1.0

    assert last_calls(compare("turns", after_step=after_step)) == [1, 1]


def test_a_copy_of_the_module_runs_as_it_is():
    def after_step(loop):
        if loop.step == LATE and loop.is_rank(0):
            copy.deepcopy(loop.encoder)(loop.data[0, 0]).sum().item()

    assert last_calls(compare("turns", after_step=after_step)) == [1, 1]


class Normalizing(Encoder):
    def __init__(self, width):
        super().__init__(width)
        self.register_buffer("mean", torch.zeros(()))

    def forward(self, x):
        self.mean.lerp_(x.mean(), 0.1)
        return super().forward(x - self.mean)


class Noisy(Encoder):
    def forward(self, x):
        return super().forward(x + torch.randn_like(x))


class Selecting(Encoder):
    def forward(self, x):
        return super().forward(x[:3] if x.sum() > 3 else x)


class Overwriting(Encoder):
    def forward(self, x):
        return super().forward(x.mul_(2))


class Viewing(Encoder):
    def forward(self, x):
        super().forward(x)
        return x[:]


@pytest.mark.parametrize("encoder", [Normalizing, Noisy, Selecting, Overwriting, Viewing])
def test_these_calls_are_never_skipped(encoder):
    assert last_calls(compare("turns", encoder=encoder, how="frozen")) == [PASSES] * 2


# What makes the run repeat a step -------------------------------------------------------------------------------------


def read_after_first_write(loop, x):
    loss = keeps_features(loop, x)
    if loop.step == LATE:
        moving_average(loop)
        loop.features.tolist()
    return loss


def test_a_large_output_that_is_read_after_an_unexpected_write_is_not_wrong():
    with pytest.raises(CheckFailed, match="after it has changed that model"):
        on_machines("turns", lambda loop: loop.train(read_after_first_write), width=LARGE)


def test_that_script_is_right_once_the_run_takes_no_shortcuts():
    calls = compare("turns", read_after_first_write, width=LARGE, precautions={Precaution.NO_SHORTCUTS})
    assert last_calls(calls) == [PASSES] * 2


def test_a_call_that_begins_to_draw_unannounced_is_noticed(monkeypatch):
    def one_pass(loop, x):
        if loop.step == LATE:  # No snapshot covers a library's functions.
            monkeypatch.setattr(F, "dropout", lambda values, *_: values + torch.rand(()))
        return diffusion(loop, x)

    with pytest.raises(CheckFailed, match="a frozen model's pass has begun to have side effects"):
        on_machines("turns", lambda loop: loop.train(one_pass))


@both_sizes
@pytest.mark.parametrize("place", ["input", "noise"])
def test_machines_that_train_on_other_values_are_still_noticed(width, place):
    def one_pass(loop, x):
        shift = loop.mesh.rank * (loop.step == STEPS - 1)
        features = loop.encoder(x + shift * (place == "input")) + torch.tensor(shift * (place == "noise"))
        loop.model(features).square().mean().backward()
        return 0.0

    assert all(on_machines("turns", lambda loop: loop.train(one_pass) and loop.has_other_loss, width=width))


# An unmodified program ------------------------------------------------------------------------------------------------

PROGRAM = """
import os, sys
import torch
from accelerate import Accelerator
from paceline.machines.choice import frozen_search
from paceline.machines.turns import call_sites

frozen_search.MIN_SHARE = frozen_search.MIN_STEP_S = call_sites.MIN_CALL_S = call_sites.MIN_GAIN = 0.0

class Encoder(torch.nn.Linear):
    def forward(self, rows):
        os.environ["ROWS"] += "x" * len(rows)  # No snapshot covers this.
        return super().forward(rows)

accelerator = Accelerator(gradient_accumulation_steps=2)
torch.manual_seed(0)
encoder = Encoder(4, 9000).requires_grad_(False).eval().double()
model = torch.nn.Sequential(torch.nn.Linear(9000, 4), torch.nn.Linear(4, 4)).double()
loader = torch.utils.data.DataLoader(torch.randn(32 * int(sys.argv[1]), 4).double(), int(sys.argv[1]))
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1e-4), loader)
counts = []
for number, rows in enumerate(loader):
    os.environ["ROWS"] = ""
    with accelerator.accumulate(model):
        latents = encoder(rows)
        accelerator.backward(model(latents + torch.randn_like(latents)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    counts.append(len(os.environ["ROWS"]))
    if accelerator.is_main_process and number in (20, 21):
        print(latents.std().item(), encoder(torch.ones(2, 4).double()).sum().item())
weights = accelerator.get_state_dict(model)
if accelerator.is_main_process:
    torch.save((weights, min(map(sum, zip(counts[::2], counts[1::2])))), sys.argv[2])
"""


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("flag", "rows"), [("--turns", 1), ("--shares", 2)])
def test_an_unmodified_program_encodes_half_of_its_rows_on_each_machine(tmp_path, flag, rows):
    pytest.importorskip("accelerate")
    (tmp_path / "train.py").write_text(PROGRAM)
    execute(tmp_path, f"python train.py {rows} plain.pt")
    said = execute(tmp_path, f"paceline run --machines 2 {flag} 1,1 -- python train.py {rows} shared.pt")
    weights, step_rows = torch.load(tmp_path / "plain.pt")
    torch.testing.assert_close(torch.load(tmp_path / "shared.pt"), (weights, step_rows // 2), rtol=0, atol=1e-10)
    assert "alone" not in said
