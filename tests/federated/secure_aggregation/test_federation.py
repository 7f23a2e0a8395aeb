"""Secure aggregation between a real server and real sites, with every message in its wire form."""

import itertools
from collections import defaultdict, deque

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file, save_file
from torch import nn

from paceline import federated
from paceline.errors import JobError, SettingWarning
from paceline.federated import messages as m
from paceline.federated.boundary import Limits
from paceline.federated.server import Server
from paceline.federated.server.state import Journal
from paceline.federated.settings import Settings
from paceline.federated.site import Site
from tests.support.deployment import WAIT_S, in_background

ANSWERS = (m.Keys, m.Shares, m.MaskedUpdate, m.Revealed)


def shift(worker):
    """Move the only parameter by 2**index, with a weight of index + 1."""
    model = nn.ParameterDict({"x": torch.zeros(1, dtype=torch.float64)})
    batches = [torch.full((worker.index + 1,), 2.0**worker.index)]
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1), batches)
    for batch in loader:
        (-model["x"] * batch.mean() * worker.args.get("factor", 1)).sum().backward()
        optimizer.step()
        worker.report(marked=1234.5)


def regression(worker):
    """Client 0 has no data. Client 2's step count and running variance exceed `secure_range`."""
    torch.manual_seed(worker.index)
    model = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))
    batches = list(30 * torch.randn(35 * worker.index, 4, 2))
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), batches)
    for batch in loader:
        optimizer.zero_grad()
        (model(batch) - worker.index).square().mean().backward()
        optimizer.step()


def mean_shift(indices):
    return sum((each + 1) * 2**each for each in indices) / sum(each + 1 for each in indices)


def over_the_wire(message, kinds):
    meta, payload = m.pack(message)
    return m.unpack(meta, bytearray().join(payload), kinds)


class Federation(Journal):
    def __init__(self, train=shift, **settings):
        self.events, self.sent = defaultdict(list), []
        settings = {"clients": 5, "rounds": 1, "evaluate_every": 0, "secure_aggregation": True} | settings
        self.server = Server(Settings(deadline_s=10, check=False, on_void="pause", **settings), self)
        self.sites = [Site(train, str(index), seed=0) for index in range(settings["clients"])]

    def write(self, kind, **fields):
        self.events[kind].append(fields)

    def run(self, link=lambda index, answer: answer):
        """Run to the end. `link` may replace an answer, or lose it by returning None. Each answer arrives twice."""
        server, now = self.server, 0
        queue = deque(each for site in self.sites for each in server.connect(site.name, now))
        while not server.done:
            if not queue:
                now = server.deadline
                assert now < 1000
                queue += server.tick(now)
                continue
            name, request = queue.pop()
            for answer in self.sites[int(name)].handle(over_the_wire(request, m.ToSite)):
                self.sent.append(answer)
                for copy in filter(None, [link(int(name), answer)] * 2):
                    queue += server.handle(name, over_the_wire(copy, m.ToServer), now)
        return self

    @property
    def x(self):
        return self.server.state.weights["x"].item()

    def field(self, kind, name):
        return [event[name] for event in self.events[kind]]


@pytest.mark.parametrize("algorithm", ["fedavg", "fedadam", "scaffold", "fednova"])
def test_the_model_equals_that_of_plain_aggregation(algorithm):
    settings = {"clients": 3, "rounds": 2, "algorithm": algorithm}
    plain, secure = (Federation(regression, secure_aggregation=on, **settings).run() for on in (False, True))
    torch.testing.assert_close(secure.server.state.weights, plain.server.state.weights)
    assert secure.field("round", "weight") == plain.field("round", "weight")
    assert (secure.field("round", "updates"), secure.field("round", "saturated")) == ([2, 2], [0, 0])


def test_dropouts_in_any_phases_down_to_the_threshold():
    for phases in itertools.product(ANSWERS, repeat=2):
        lost = dict(zip((1, 3), phases, strict=True))
        run = Federation(secure_threshold=3).run(lambda i, a, lost=lost: None if type(a) is lost.get(i) else a)
        included = [each for each in range(5) if lost.get(each, m.Revealed) is m.Revealed]
        assert run.x == mean_shift(included)
        assert list(map(int, run.server.state.accepted)) == included


@pytest.mark.parametrize("phase", ANSWERS)
def test_a_round_aborts_below_the_threshold_and_the_next_one_works(phase):
    def lose(index, answer):
        if not run.events["round"]:
            first.add(type(answer))
        return None if index < 2 and type(answer) is phase and not run.events["round"] else answer

    run, first = Federation(), set()
    run.run(lose)
    assert run.field("round", "status") == ["aborted", "applied"]
    assert run.events["round"][0]["reason"] == "3 clients remain, but the threshold is 4"
    assert first - {m.Initial} == set(ANSWERS[: ANSWERS.index(phase) + 1])
    assert run.x == mean_shift(range(5))


@pytest.mark.parametrize("phase", ANSWERS[:3])
def test_a_restarted_site_reveals_nothing_and_joins_the_next_round(phase):
    def restart(index, answer):
        if index == 2 and type(answer) is phase and answer.round == 1:
            run.sites[2] = Site(shift, "2", store=run.sites[2].store, seed=0)
        return answer

    run = Federation(rounds=2)
    assert run.run(restart).field("dropout", "reason") == ["NoSecretsError"]
    assert run.field("round", "updates") == [5 if phase is m.MaskedUpdate else 4, 5]
    assert run.sites[0].handle(m.Unmask(2, [0, 1, 2, 4])) == [m.Failure(2, "NoSecretsError")]


def test_a_repeated_round_has_new_masks_and_nothing_travels_beside_them():
    first, second = Federation(), Federation()
    second.sites = first.run().sites
    assert second.run().x == first.x
    words = torch.cat([each.words for each in first.sent + second.sent if type(each) is m.MaskedUpdate])
    assert len(words.unique()) == 50
    fields = {name for each in first.sent[1:] for name in each.__struct_fields__}
    assert fields == {"round", "keys", "shares", "words", "epsilon", "ledgers", "traits"}
    assert all(each.traits == m.Traits() for each in first.sent if type(each) is m.MaskedUpdate)
    assert not any(each.ledgers for each in first.sent if type(each) is m.MaskedUpdate)
    assert "marked" not in str(first.events)
    assert [site.store for site in first.sites] == [{}] * 5


@pytest.mark.parametrize(
    "bad",
    [
        m.Keys(1, (bytes(32), b"k" * 32)),
        m.Keys(1, (b"k" * 32, b"k" * 32)),
        m.Keys(1, (b"k", b"")),
        m.Shares(1, [b""] * 5),
        m.MaskedUpdate(1, torch.zeros(1, dtype=torch.int64)),
        m.MaskedUpdate(1, torch.zeros(5, dtype=torch.bfloat16)),
        m.Revealed(1, []),
    ],
)
def test_a_malformed_answer_names_its_client_and_the_round_goes_on(bad):
    run = Federation().run(lambda i, a: bad if i == 4 and type(a) is type(bad) else a)
    assert run.field("rejected", "client") == ["4"]
    assert run.x == mean_shift(range(5 if type(bad) is m.Revealed else 4))


def test_a_wrong_share_leaves_the_model_unchanged():
    run = Federation().run(lambda i, a: replace(a, shares=a.shares[::-1]) if i == 2 and type(a) is m.Revealed else a)
    assert run.server.state.version == 0
    assert "masks do not cancel" in run.server.failure


@pytest.mark.parametrize(
    ("site", "settings", "dropouts"),
    [
        ({"limits": Limits(min_cohort=4, secure_aggregation=True)}, {}, []),
        ({"limits": Limits(min_cohort=5)}, {}, [("shares", "LimitError")]),
        ({"limits": Limits(secure_aggregation=True)}, {"secure_aggregation": False}, [("train", "LimitError")]),
        ({"args": {"factor": torch.nan}}, {}, [("train", "NonFiniteError")]),
        ({}, {"secure_max_weight": 4}, [("train", "WeightRangeError")]),
    ],
)
def test_a_site_checks_its_limits_and_its_update(site, settings, dropouts):
    run = Federation(**settings)
    run.sites[4] = Site(shift, "4", **site)
    assert run.run().x == mean_shift(range(5 - len(dropouts)))
    assert [(each["phase"], each["reason"]) for each in run.events["dropout"]] == dropouts


def test_sites_clip_and_the_server_adds_noise_to_the_sum(monkeypatch):
    monkeypatch.setattr("paceline.federated.privacy.noise.gaussian", lambda count, std: torch.full((count,), std))
    run = Federation(rounds=2, clip_norm=3, noise_multiplier=1, max_attempts=1)
    run.run(lambda i, a: None if type(a) is m.MaskedUpdate and i < a.round else a)
    assert run.field("round", "status") == ["applied", "aborted"]
    assert run.x == (2 + 3 + 3 + 3 + 3) / 5
    sampled = Federation(clients=30, clients_per_round=3, clip_norm=3, noise_multiplier=1).run()
    assert run.field("round", "epsilon") + sampled.field("round", "epsilon") == pytest.approx([4.7285] * 3, abs=1e-4)


def test_the_run_stops_when_too_few_sites_have_budget_left():
    run = Federation(rounds=9, clip_norm=3, noise_multiplier=1)
    run.sites[3:] = [Site(shift, name, limits=Limits(max_epsilon=5, trust_server_noise=True)) for name in "34"]
    assert run.run().field("round", "status") == ["applied", "aborted"]
    assert run.field("finish", "reason") == ["privacy budget spent"]


def test_a_simulation_with_dropouts_on_two_processes(tmp_path):
    common = {"clients": 6, "rounds": 3, "dropout": 0.25, "min_clients": 4, "runs": tmp_path, "progress": False}
    plain = federated.simulate(shift, name="plain", **common)
    secure = federated.simulate(shift, name="secure", secure_aggregation=True, processes=2, **common)
    assert any(each["dropouts"] and each["status"] == "applied" for each in secure.rounds)
    assert secure.weights()["x"].item() == pytest.approx(plain.weights()["x"].item(), abs=1e-8)


def test_three_sites_that_require_masks_train_over_tls(tmp_path):
    save_file({"x": torch.zeros(1)}, initial := tmp_path / "initial.safetensors")
    settings = {"rounds": 2, "secure_aggregation": True, "secure_threshold": 3, "initial_weights": initial}
    limits = Limits(secure_aggregation=True, min_cohort=3)
    with federated.serve(sites="a,b,c", runs=tmp_path, progress=False, **settings) as serving:
        for site in [in_background(federated.join, shift, serving.key(name), limits=limits) for name in "abc"]:
            assert load_file(site.result(WAIT_S))["x"].item() == pytest.approx(2 * mean_shift(range(3)), abs=1e-8)


def test_saturation_is_reported():
    with pytest.warns(SettingWarning, match="secure_range = 8"):
        run = Federation(secure_range=8, weighting="uniform").run()
    assert (run.x, run.field("round", "saturated")) == ((1 + 2 + 4 + 8 + 8) / 5, [1])


@pytest.mark.parametrize(
    "settings",
    [
        {"aggregator": "median"},
        {"aggregator": "trimmed_mean"},
        {"codec": "int8"},
        {"algorithm": "fedbuff:2"},
        {"clients_per_round": 1},
        {"secure_threshold": 5},
        {"secure_threshold": 11},
        {"secure_threshold": 7, "secure_aggregation": False},
        {"clip_norm": 65},
        {"secure_range": 0},
        {"secure_range": torch.nan},
        {"secure_max_weight": 0},
        {"secure_max_weight": 1e12},
    ],
    ids=str,
)
def test_unsound_settings_raise_before_round_1(settings):
    with pytest.raises(JobError, match=next(iter(settings))):
        Settings(**{"clients": 10, "secure_aggregation": True} | settings)
