"""A compressed sum is encoded on the device, and a machine with an accelerator gets the bits of one with a CPU."""

import pytest
import torch
from torch import nn

from paceline.codecs import parse, sums
from tests.devices import fake_device
from tests.devices.fake_device import counting
from tests.machines.test_compressed_sum import compressed_sum, take_gradients
from tests.machines.test_many_machines import Network

DEVICE = fake_device.install()
CODECS = ["half", "int16", "int8", "int4", "int2", "sign"]


@pytest.mark.parametrize("kind", CODECS)
def test_coding_never_waits_for_the_device_and_decodes_as_a_cpu_does(kind):
    codec = parse(kind)
    terms = [torch.randn(numel).to(DEVICE) for numel in (3000, 77, 1024)]
    with counting() as counts:
        _, residuals = sums.encode_terms(codec, terms, [None] * 3)
        payload, residuals = sums.encode_terms(codec, terms, [None, *residuals[1:]])
        sums.decode_terms(codec, payload, terms)
    assert not counts.waits.total()
    assert {each.device for each in (payload, *residuals)} == {terms[0].device}
    on_cpu = [torch.empty(len(each)) for each in terms]
    sums.decode_terms(codec, payload.cpu(), on_cpu)
    torch.testing.assert_close([each.cpu() for each in terms], on_cpu, rtol=0, atol=0)


@pytest.mark.parametrize("size", [2, 3])
def test_unlike_machines_get_the_same_sum_with_a_few_waits_for_many_tensors(size):
    def script(mesh):
        device = DEVICE if mesh.rank == 1 else torch.device("cpu")
        leaves = {index: nn.Parameter(torch.zeros(16, 200, device=device)) for index in range(400)}
        gradients = torch.randn(len(leaves), 16, 200, generator=torch.Generator().manual_seed(mesh.rank)).to(device)
        total = compressed_sum(mesh, "int2")
        for _ in range(2):
            with total.collecting(leaves, is_last=True):
                torch.autograd.backward(list(leaves.values()), list(gradients))
            total.finish(1)
            found = take_gradients(total, leaves)
        return torch.stack(found).cpu()

    with counting() as counts:
        first, *others = Network(size).run(script)
    torch.testing.assert_close(others, [first] * (size - 1), rtol=0, atol=0)
    assert counts.waits.total() < 300
