"""The primitives, the two state machines and the fixed-point encoding."""

import itertools

import numpy as np
import pytest
import shamirs

from paceline.errors import FrameError
from paceline.federated.secure_aggregation import primitives
from paceline.federated.secure_aggregation.client import MaskingClient
from paceline.federated.secure_aggregation.fixed_point import FixedPoint, WeightRangeError
from paceline.federated.secure_aggregation.server import MaskedSum

WORDS = np.arange(4)


def after_shares(count=5, threshold=3, size=4):
    server, clients = MaskedSum(size, threshold), [MaskingClient() for _ in range(count)]
    for client in clients:
        server.add_keys(client.keys)
    for position, client in enumerate(clients):
        server.add_shares(position, client.share(server.keys, threshold))
    return server, clients


def mask_of(seed, size=20_000):
    primitives.add_mask(words := np.zeros(size, np.int64), seed)
    return words


def test_twenty_clients_with_four_dropouts_give_the_exact_sum():
    inputs = np.random.default_rng(0).integers(-(2**63), 2**63, (20, 100_000))
    server, clients = after_shares(20, 14, 100_000)
    survivors = [each for each in reversed(range(20)) if each % 5]
    for each in survivors:
        masked = clients[each].mask(inputs[each], server.shares_for(each))
        assert not (masked[:-1] == inputs[each]).any()
        server.add_masked(each, masked)
    for each in survivors[:14]:
        with pytest.raises(FrameError, match="threshold is 14"):
            server.unmask()
        server.add_revealed(each, clients[each].reveal(survivors))
    assert np.array_equal(server.unmask(), inputs[survivors].sum(axis=0))


def test_masks_are_aes_256_and_depend_on_the_order_of_seed_words():
    assert mask_of(bytes(32), 2).tobytes().hex() == "dc95c078a2408989ad48a21492842087"
    seed = bytes(range(32))
    first, second = mask_of(seed), mask_of(seed[4:8] + seed[:4] + seed[8:])
    assert len({*first, *second}) == 40_000
    assert np.unpackbits((first ^ second).view(np.uint8)).mean() == pytest.approx(0.5, abs=0.002)


def test_any_threshold_of_shares_recovers_the_secret_as_the_library_does():
    secret = primitives.new_secret()
    shares = primitives.split(secret, 3, 5)
    for size in (2, 3, 4):
        for holders in itertools.permutations(range(5), size):
            [found] = primitives.combine({each: [shares[each]] for each in holders})
            points = [shamirs.share(each + 1, int.from_bytes(shares[each]), primitives.PRIME) for each in holders]
            assert int.from_bytes(found) == shamirs.interpolate(points)
            assert (found == secret) == (size >= 3)


def test_only_a_dropouts_mask_key_is_revealed_and_no_step_repeats():
    server, clients = after_shares()
    for position, client in enumerate(clients):
        client.mask(WORDS, server.shares_for(position))
    secrets = primitives.combine({each: clients[each].reveal([0, 1, 2, 3]) for each in range(3)})
    is_key = [primitives.KeyPair(secret).public == keys[1] for secret, keys in zip(secrets, server.keys, strict=True)]
    assert is_key == [False, False, False, False, True]
    for request in (
        lambda: clients[0].reveal([0, 1, 2, 4]),
        lambda: clients[3].mask(WORDS, server.shares_for(3)),
        lambda: clients[4].share(server.keys, 3),
        lambda: MaskingClient().reveal([0, 1, 2]),
    ):
        with pytest.raises(FrameError, match="repeated or out of order"):
            request()


@pytest.mark.parametrize(
    ("members", "threshold"), [([0], 1), ([0, 1, 2, 3], 2), ([0, 1], 3), ([1, 2], 2), ([0, 1, 1], 2), ([0, 0], 2)]
)
def test_a_client_refuses_a_bad_cohort(members, threshold):
    clients = [MaskingClient() for _ in range(4)]
    with pytest.raises(FrameError, match=r"majority|distinct"):
        clients[0].share([clients[each].keys for each in members], threshold)


@pytest.mark.parametrize("peers", [[0, 1], [0, 1, 1], [1, 2, 3], [0, 1, 7], [0, 1, -1]])
def test_a_client_refuses_too_few_or_unknown_peers(peers):
    server, clients = after_shares()
    with pytest.raises(FrameError, match="remain"):
        clients[0].mask(WORDS, {each: server.shares_for(0)[each % 5] for each in peers})
    server, clients = after_shares()
    clients[0].mask(WORDS, server.shares_for(0))
    with pytest.raises(FrameError, match="remain"):
        clients[0].reveal(peers)


def test_misrouted_and_stale_shares_fail_authentication():
    server, clients = after_shares()
    wrong = [server.shares_for(4)[0], server.shares_for(3)[4], after_shares()[0].shares_for(2)[4]]
    for position, ciphertext in enumerate(wrong):
        with pytest.raises(FrameError, match="authentication"):
            clients[position].mask(WORDS, server.shares_for(position) | {4: ciphertext})


@pytest.mark.parametrize(("clients", "weight"), [(10, 60_000), (16, 2**37), (1000, 1)])
def test_the_largest_sum_fits_and_saturation_is_counted(clients, weight):
    code = FixedPoint(clients, 8, weight)
    code.check()
    words, saturated = code.encode(np.array([8, -8, 9, -1e30]), weight, 3)
    total = code.decode(words * clients)
    assert (total.vector / total.weight).tolist() == [8, -8, 8, -8]
    assert (saturated, *total[1:]) == (2, clients * weight, clients, 2 * clients)


def test_rounding_never_grows_a_value_and_a_weight_is_never_capped():
    code, vector = FixedPoint(20, 64, 1e6), np.random.default_rng(0).normal(size=1000)
    lost = abs(vector) - abs(code.decode(code.encode(vector, 1, 1000)[0]).vector)
    assert 0 <= lost.min() < lost.max() < code.step
    for weight in (1e6 + 1, -1, np.nan, 1e-12):
        with pytest.raises(WeightRangeError):
            code.encode(vector, weight, 1000)
