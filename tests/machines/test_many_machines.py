"""The traffic and the control messages of each machine stay bounded as machines are added."""

import random
import threading
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

from paceline.config.parallel import Parallel
from paceline.errors import ScriptError
from paceline.machines.batches import BatchOffers
from paceline.split import link_mesh
from paceline.split.control_rounds import MAX_NEIGHBOURS
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing import link_peers
from paceline.split.sharing.gradient_sums import copy_from_first_rank
from paceline.split.sharing.lazy_tensor import LazyTensor, Values, meta
from paceline.split.sharing.link_sum import LinkSum
from paceline.split.sharing.messages import LinkChannel
from paceline.sums.compression import Compression
from paceline.sums.peer_sum import UNCUT, PeerSum

TIMEOUT_S = 60


class Network:
    """Runs machines as threads. Each link keeps its order, and the links take random turns."""

    def __init__(self, size, host_ids=()):
        self.sent, self.received, self.sent_bytes, self.received_bytes = (Counter() for _ in range(4))
        self.link_bytes = Counter()
        """By source and target."""
        parallel, device = Parallel(pipeline=size), torch.device("cpu")
        self._meshes = [LinkMesh(parallel, rank, Links(self, rank), device, None, host_ids) for rank in range(size)]
        self._queues, self._changed = defaultdict(deque), threading.Condition()

    def post(self, source, target, topic, payload):
        with self._changed:
            self.sent[source] += 1
            self.received[target] += 1
            self.sent_bytes[source] += len(payload)
            self.received_bytes[target] += len(payload)
            self.link_bytes[source, target] += len(payload)
            self._queues[source, target].append((topic, bytes(payload)))
            self._changed.notify()

    def run(self, function):
        with ThreadPoolExecutor(len(self._meshes)) as pool:
            futures = [pool.submit(function, mesh) for mesh in self._meshes]
            for future in futures:
                future.add_done_callback(self._wake)
            try:
                self._deliver_until(lambda: all(future.done() for future in futures))
            finally:
                for mesh in self._meshes:
                    mesh.close()
                results = [future.result(TIMEOUT_S) for future in futures]
        return results

    def _wake(self, _):
        with self._changed:
            self._changed.notify()

    def _deliver_until(self, is_done):
        with self._changed:
            while True:
                assert self._changed.wait_for(lambda: any(self._queues.values()) or is_done(), TIMEOUT_S)
                if not (busy := [link for link, queue in self._queues.items() if queue]):
                    return
                source, target = random.choice(busy)
                self._meshes[target].deliver(source, *self._queues[source, target].popleft())
                self._changed.wait(0)  # A machine may continue before the other links deliver.


class Links:
    def __init__(self, network, rank):
        self._network, self._rank = network, rank

    def post(self, peer, topic, payload):
        self._network.post(self._rank, peer, topic, payload)

    def wait_for_room(self, peer):
        pass


# Control operations ---------------------------------------------------------------------------------------------------

OPERATIONS = {
    "check_in": lambda mesh, name: mesh.check_in(name),
    "broadcast": lambda mesh, name: mesh.broadcast(1, name=name),
    "barrier": lambda mesh, name: mesh.barrier(name),
}


def operate(mesh):
    for source in range(mesh.size):
        mesh.check_in("a pass")
        assert mesh.broadcast(mesh.rank, source) == source
        assert mesh.broadcast([source, mesh.rank]) == [source, 0]
        assert mesh.all_gather("a step", source + mesh.rank) == list(range(source, source + mesh.size))
    return mesh.calls


@pytest.mark.parametrize("size", [2, 4, 5, 8, 13])
def test_an_operation_costs_each_machine_at_most_three_messages(size):
    calls = (network := Network(size)).run(operate)[0]
    assert network.sent == network.received
    assert max(network.sent.values()) == calls * min(size - 1, MAX_NEIGHBOURS)


def test_a_busy_machine_passes_messages_on():
    has_arrived = threading.Event()

    def script(mesh):
        if 0 < mesh.rank < 7:
            assert has_arrived.wait(TIMEOUT_S)
        if mesh.is_leader:
            mesh.spread("loss", b"1.5")
        assert mesh.broadcast(mesh.rank) == 0
        assert mesh.is_leader or mesh.take(0, "loss") == b"1.5"
        if mesh.rank == 7:
            has_arrived.set()

    Network(8).run(script)


@pytest.mark.parametrize("kept", [[0, 7], [0, 2, 4, 5, 6, 7]])
def test_the_remaining_machines_find_new_neighbours(kept):
    class Left(Exception):
        pass

    def script(mesh):
        def on_leaving(machines):
            if mesh.rank in machines:
                raise Left

        mesh.on_leaving = on_leaving
        try:
            mesh.keep(kept)
        except Left:
            return False
        return operate(mesh) > 0

    assert Network(8).run(script) == [rank in kept for rank in range(8)]


@pytest.mark.parametrize("usual", OPERATIONS)
@pytest.mark.parametrize("other", OPERATIONS)
@pytest.mark.parametrize(("size", "odd"), [(2, 1), (4, 2), (8, 0), (8, 1), (8, 7)])
def test_all_machines_raise_before_the_step_if_one_diverges(size, odd, usual, other):
    def diverge(mesh):
        OPERATIONS[other](mesh, "saving") if mesh.rank == odd else OPERATIONS[usual](mesh, "a pass")
        mesh.barrier("a step")

    def script(mesh):
        with pytest.raises(ScriptError, match=f"diverged.*machine {odd} (is )?at 'saving'"):
            diverge(mesh)

    Network(size).run(script)


def test_divergence_names_the_line_at_which_each_machine_took_its_branch():
    def diverge(mesh):
        if mesh.rank == 0:
            mesh.check_in("saving")  # It does not wait here.
        mesh.barrier("a step")

    def script(mesh):
        saving, step = (f"test_many_machines.py:{diverge.__code__.co_firstlineno + offset}" for offset in (2, 3))
        with pytest.raises(ScriptError, match=f"0 is at 'saving' in {saving}, and machine 1 at 'a step' in {step};"):
            diverge(mesh)

    Network(2).run(script)


def test_divergence_is_noticed_behind_a_neighbour_that_waits_for_a_tensor(monkeypatch):
    monkeypatch.setattr(link_mesh, "STALL_S", 0.01)

    def script(mesh):
        if mesh.rank != 1:  # It is the only neighbour of rank 4.
            with pytest.raises(ScriptError, match="diverged"):
                mesh.barrier("saving" if mesh.rank == 4 else "a step")

    Network(5).run(script)


# Gradient sums --------------------------------------------------------------------------------------------------------


def new_leaves():
    shapes = [(700, 301), (), (3,), (0,), *[(8, 250)] * 20]
    tensors = [*map(torch.zeros, shapes), torch.zeros(999, dtype=torch.bfloat16), torch.zeros(5, 7).t()]
    return dict(enumerate(map(nn.Parameter, tensors)))


def backward(leaves, rank):
    """Some ranks have no term for some leaves, and none has one for leaf 5."""
    generator = torch.Generator().manual_seed(rank)
    used = [leaf for index, leaf in leaves.items() if index not in (5, 6 + rank) and (index != 4 or rank == 1)]
    sum((leaf * torch.randn(leaf.shape, generator=generator)).sum() for leaf in used).backward()


@pytest.mark.parametrize("guesses", [(False, False), (False, True), (True, False), (True, True)])
@pytest.mark.parametrize("size", [2, 3, 8])
def test_a_sum_follows_the_order_of_the_ranks_and_sends_under_two_gradients(size, guesses):
    def script(mesh):
        leaves, total = new_leaves(), LinkSum(LinkChannel(mesh), "gradients")
        for is_last in guesses:
            with total.collecting(leaves, is_last):
                backward(leaves, mesh.rank)
        total.finish(len(guesses))
        assert all(leaf.grad is None or leaf.grad.stride() == leaf.stride() for leaf in leaves.values())
        return [leaf.grad for leaf in leaves.values()]

    leaves = new_leaves()
    for rank in range(size):
        backward(leaves, rank)
    expected = [None if leaf.grad is None else 2 * leaf.grad for leaf in leaves.values()]
    torch.testing.assert_close((network := Network(size)).run(script), [expected] * size, rtol=0, atol=0)
    if not guesses[0]:
        limit = 1.01 * 2 * (size - 1) / size * sum(leaf.nbytes for leaf in leaves.values())
        assert max(*network.sent_bytes.values(), *network.received_bytes.values()) < limit


@pytest.mark.parametrize("size", [2, 3])
def test_a_sum_ignores_what_a_discarded_one_has_sent(size):
    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(100_000)) for index in range(2)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        with total.collecting(leaves, is_last=True):
            (7 * leaves[0] + leaves[1]).sum().backward()
        total.discard()
        for _ in range(3):
            with total.collecting(leaves, is_last=True):
                leaves[0].sum().backward()
            total.finish(1)
        return leaves[0].grad.unique().tolist(), leaves[1].grad

    assert Network(size).run(script) == [([3 * size], None)] * size


@pytest.mark.parametrize("is_last", [False, True])
def test_many_gradients_travel_in_few_buckets_and_keep_their_own_memory(is_last):
    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(20_000)) for index in range(300)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        with total.collecting(leaves, is_last):
            sum(leaf.sum() for leaf in leaves.values()).backward()
        total.finish(1)
        for leaf in leaves.values():
            assert leaf.grad.untyped_storage().nbytes() == leaf.nbytes
            assert not leaf._post_accumulate_grad_hooks

    (network := Network(2)).run(script)
    assert 10 < network.sent[0] <= 17


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_the_tensors_that_a_machine_handles_do_not_grow_with_the_machines(codec, monkeypatch):
    pack = link_peers._pack
    packed = Counter()

    def counting_pack(bucket):
        packed[threading.get_ident()] += len(bucket.tensors)
        return pack(bucket)

    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(8, 256)) for index in range(300)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        total.compression.use(codec)
        with total.collecting(leaves, is_last=True):
            # No machine but the first has a term of the first leaves.
            sum(leaf.sum() for index, leaf in leaves.items() if index > 9 or mesh.is_leader).backward()
        total.finish(1)
        return [round(leaf.grad.mean().item()) for leaf in leaves.values()]

    monkeypatch.setattr(link_peers, "_pack", counting_pack)
    assert Network(8).run(script) == [[1] * 10 + [8] * 290] * 8
    assert max(packed.values()) <= 310


@pytest.mark.parametrize("codec", ["none", "int8"])
@pytest.mark.parametrize("has_another_pass", [False, True])
def test_sums_leave_during_the_backward_pass_and_are_replaced_if_one_more_follows(codec, has_another_pass):
    def script(mesh, sends_early):
        leaves = {index: nn.Parameter(torch.zeros(8, 4096)) for index in range(96)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        total.compression.use(codec)

        def one_pass(seed, indices):
            generator = torch.Generator().manual_seed(seed)
            sum((leaves[index] * torch.randn(8, 4096, generator=generator)).sum() for index in indices).backward()

        early = set()
        for step in range(2):
            if mesh.is_leader:  # The others' terms are here when its pass begins.
                mesh.barrier("the others' passes")
            with total.collecting(leaves, is_last=sends_early):
                one_pass(10 * step + mesh.rank, leaves)
            early |= total._exchange.sum._sent_sums.keys()
            if not mesh.is_leader:
                mesh.barrier("the others' passes")
            if has_another_pass and mesh.rank == 1:
                with total.collecting(leaves, is_last=sends_early):
                    one_pass(99, range(0, 96, 5))
            total.finish(1)
            total.compression.residuals.commit()
        assert not mesh.is_leader or (len(early) > 15) == sends_early
        return [leaf.grad for leaf in leaves.values()]

    expected = Network(4).run(lambda mesh: script(mesh, sends_early=False))[0]
    torch.testing.assert_close(Network(4).run(lambda mesh: script(mesh, True)), [expected] * 4, rtol=0, atol=0)


def test_a_leaf_that_is_unfrozen_within_a_step_keeps_a_term_that_came_before():
    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(100_000)) for index in range(2)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        total.include({0: leaves[0]})
        if mesh.is_leader:
            mesh.barrier("the others' passes")
            with total.collecting({0: leaves[0]}, is_last=True):
                leaves[0].sum().backward()
            total.include(leaves)
        else:
            with total.collecting(leaves, is_last=True):
                (leaves[0] + leaves[1]).sum().backward()
            mesh.barrier("the others' passes")
        total.finish(3)
        return [leaf.grad.unique().tolist() for leaf in leaves.values()]

    assert Network(3).run(script) == [[[3], [2]]] * 3


def test_a_slow_link_carries_one_gradient_each_way():
    def script(mesh):
        leaves = {index: nn.Parameter(torch.zeros(8, 256)) for index in range(300)}
        total = LinkSum(LinkChannel(mesh), "gradients")
        total.slow_ranks = {2}
        with total.collecting(leaves, is_last=True):
            sum(leaf.sum() for leaf in leaves.values()).backward()
        total.finish(1)
        return {leaf.grad.unique().item() for leaf in leaves.values()}

    assert (network := Network(8)).run(script) == [{8}] * 8
    assert max(network.sent_bytes[2], network.received_bytes[2]) < 1.02 * 300 * 8 * 256 * 4


def test_residuals_of_slices_continue_as_that_of_a_whole_leaf():
    """Release 0.4.0 has cut every leaf among three or more machines."""
    compression = Compression("int4")
    pieces = [torch.full((2,), value, dtype=torch.bfloat16) for value in (1, 2, 3)]
    compression.load_state_dict({"place": [1, 3], "keys": [[7, 0], [7, 1], [7, 2]], "residuals": pieces})
    PeerSum(Mock(rank=1, size=3), {}, compression, adders={7: 2})
    (carried,), _ = compression.residuals.carry([(7, UNCUT)], [torch.ones(6)])
    assert carried.tolist() == [1, 1, 2, 2, 3, 3]
    assert compression.state_dict()["keys"] == [[7, UNCUT]]


@pytest.mark.parametrize("dense_rank", [None, 2])
def test_a_sum_stays_sparse_if_all_terms_are(dense_rank):
    def script(mesh):
        table, total = nn.Embedding(4, 2, sparse=mesh.rank != dense_rank), LinkSum(LinkChannel(mesh), "gradients")
        with total.collecting({0: table.weight}, is_last=True):
            if mesh.rank:
                table(torch.tensor([0, mesh.rank])).sum().backward()
        total.finish()
        return table.weight.grad.is_sparse, table.weight.grad.to_dense()[:, 0].tolist()

    assert Network(3).run(script) == [(dense_rank is None, [2, 1, 1, 0])] * 3


@pytest.mark.parametrize("size", [2, 8])
def test_the_leader_sends_a_gradient_that_all_have_computed_only_once(size):
    def script(mesh):
        weight = nn.Parameter(torch.zeros(10_000))
        weight.grad = torch.arange(10_000.0) + mesh.rank
        copy_from_first_rank([weight], LinkChannel(mesh))
        assert weight.grad.equal(torch.arange(10_000.0))

    (network := Network(size)).run(script)
    assert max(network.sent_bytes.values()) < 1.05 * 40_000


# The work of each pass ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("draw", [lambda: torch.rand(()).item(), random.random, np.random.rand])
def test_random_states_travel_only_after_a_change_and_can_be_adopted_later(draw):
    leader, follower, batch = BatchOffers(), BatchOffers(), torch.ones(2)
    for _ in range(2):
        first, second = leader.offer(batch), leader.offer(batch)
        assert (bool(first[1]), bool(second[1])) == (True, False)
        expected = draw()
        follower.adopt(first, batch, has_other_batch=False, has_other_rng=False)
        follower.adopt(second, batch, has_other_batch=False, has_other_rng=True)
        assert draw() == expected


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64, torch.int64])
def test_a_pending_loss_is_scaled_like_a_tensor(dtype):
    def scaled(loss):
        alias, earlier = loss.detach(), loss * 0.3 / 7
        loss *= 2
        return [alias, earlier, loss / 3]

    values = Values(lambda: torch.tensor(5, dtype=dtype), [Mock(has_arrived=False)])
    found = scaled(LazyTensor(values, meta((), dtype), torch.device("cpu")))
    assert all(each.is_pending for each in found)
    torch.testing.assert_close([each.local() for each in found], scaled(torch.tensor(5, dtype=dtype)), rtol=0, atol=0)
