"""Let ranks whose devices draw different numbers from one seed draw the same ones.

Every rank runs the script's loop, its `loss_fn` and the model's outer code, so the noise that they draw must be equal.
CUDA, MPS and the CPU have different generators, and so do two GPU models for large tensors. If the ranks differ so,
their devices' draws are made on the CPU. If their CPUs differ too, NumPy draws those distributions. Nothing is sent.

Ranks that draw alike keep PyTorch's kernels. So does code that only one rank runs: see `randomness.seed_own_stream`.
"""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator
from typing import Any

import numpy as np
import torch
import xxhash
from msgspec import Struct
from torch import Tensor

from paceline.model import trees
from paceline.model.device_identity import device_name
from paceline.model.random_states import RNG_LOCK, torch_preserved
from paceline.model.tensor_bytes import as_bytes
from paceline.split.mesh import RankMesh
from paceline.split.sharing import randomness
from paceline.utils.log import notice
from paceline.utils.torch_private import DispatchKey, address_of, dispatch_keys_after, schema_of, scoped_library

OPERATORS = (
    "normal_", "uniform_", "random_", "random_.from", "random_.to", "bernoulli_.float", "bernoulli_.Tensor",
    "bernoulli.out", "exponential_", "cauchy_", "log_normal_", "geometric_", "randperm.generator_out", "multinomial",
    "multinomial.out", "normal.Tensor_float", "normal.float_Tensor", "normal.Tensor_Tensor", "normal.Tensor_float_out",
    "normal.float_Tensor_out", "normal.Tensor_Tensor_out", "poisson", "binomial", "_standard_gamma",
    "_sample_dirichlet", "native_dropout",
)  # fmt: skip
"""The operators that have a kernel for each device. Functions such as `randn_like` and `randint` call these."""

SMALL = 1 << 10
LARGE = 1 << 20
"""The sizes of trial draws. A GPU's numbers depend on its model once a tensor has more elements than it has threads."""

TRIALS: dict[str, Callable[[torch.device], Tensor]] = {
    "normal": lambda device: torch.empty(LARGE, dtype=torch.float32, device=device).normal_(),
    "uniform": lambda device: torch.empty(LARGE, dtype=torch.float32, device=device).uniform_(),
    "bernoulli": lambda device: torch.empty(SMALL, dtype=torch.float32, device=device).bernoulli_(0.5),
    "exponential": lambda device: torch.empty(SMALL, dtype=torch.float32, device=device).exponential_(),
    "random": lambda device: torch.empty(SMALL, dtype=torch.int64, device=device).random_(0, 1000),
    "randperm": lambda device: torch.randperm(SMALL, device=device),
}

SAMPLED = 32
ROUNDING = 1e-3
"""So many numbers of each trial are compared. Kernels that differ by no more than rounding count as equal."""


class Draws(Struct):
    """What a rank draws from one seed, by distribution. `on_device` is empty for the CPU."""

    device: str
    on_host: dict[str, list[float]]
    on_device: dict[str, list[float]]

    @classmethod
    def sample(cls, device: torch.device) -> Draws:
        on_host = _sample(torch.device("cpu"))
        return cls("cpu", on_host, {}) if device.type == "cpu" else cls(device_name(device), on_host, _sample(device))


def _sample(device: torch.device) -> dict[str, list[float]]:
    """The last number of each list shows how far the draw has advanced the generator."""
    found = {}
    with RNG_LOCK, torch_preserved(device):
        for name, trial in TRIALS.items():
            randomness.seed_torch(0, device)
            values = trial(device)
            stride = len(values) // SAMPLED
            following = torch.rand((), dtype=torch.float32, device=device)
            found[name] = [*values[stride - 1 :: stride].tolist(), float(following)]
    return found


def _differing(one: dict[str, list[float]], other: dict[str, list[float]]) -> set[str]:
    return {name for name in one if name not in other or not np.allclose(one[name], other[name], 0, ROUNDING)}


@contextlib.contextmanager
def drawing_alike(mesh: RankMesh) -> Iterator[str]:
    """Compare the ranks' generators, and replace those that differ for this block. All ranks call this.

    Yields:
        A clause that names two ranks whose generators differ, or "" if all draw alike.
    """
    ranks: list[Draws] = mesh.all_gather("prepare()", Draws.sample(mesh.device), Draws)
    first = ranks[0]
    on_host = [_differing(first.on_host, each.on_host) for each in ranks]
    on_device = [each.device != first.device or bool(_differing(first.on_device, each.on_device)) for each in ranks]
    if not (rank := next((rank for rank in range(len(ranks)) if on_host[rank] or on_device[rank]), 0)):
        yield ""
        return
    cause = f"ranks 0 ({first.device}) and {rank} ({ranks[rank].device}) draw different random numbers from one seed"
    if mesh.parallel.tensor > 1:  # Its dropout relies on the device's generator.
        notice(f"{cause}, so they may disagree on noise that the script draws. With `tensor`, use equal hardware")
        yield cause
        return
    kernels = _Kernels(mesh, any(on_device), set().union(*on_host), cause)
    with kernels.registered(), randomness.marking_own_streams():
        yield cause


class _Kernels:
    """Runs before each device's own kernel of a random operator. Other operators are not slowed down.

    Args:
        uses_host: Whether the CPU draws for the device, because the ranks' devices differ.
        portable: The distributions that NumPy draws, because the ranks' CPUs differ in them.
    """

    def __init__(self, mesh: RankMesh, uses_host: bool, portable: Collection[str], cause: str) -> None:
        self._mesh = mesh
        self._uses_host = uses_host
        self._portable = portable
        self._cause = cause
        self._stand_ins: dict[int, tuple[int, torch.Generator]] = {}

    @contextlib.contextmanager
    def registered(self) -> Iterator[None]:
        with scoped_library("aten", "IMPL") as library:
            for name in OPERATORS:
                packet, _, overload = name.partition(".")
                operator = getattr(getattr(torch.ops.aten, packet), overload or "default")
                library.impl(name, functools.partial(self._draw, operator), "BackendSelect", with_keyset=True)
            yield

    def _draw(self, operator: Any, keys: Any, /, *args: Any, **kwargs: Any) -> Any:
        schema = schema_of(operator).arguments
        name = operator.overloadpacket.__name__.rstrip("_")
        given = {each.name: each.default_value for each in schema}
        given |= dict(zip(given, args, strict=False)) | kwargs
        device = next((each.device for each in trees.tensors(given) if not each.is_cpu), None)
        is_common = self._mesh.size > 1 and not randomness.is_own_stream()
        if is_common and self._uses_host and device is not None and device.type != "meta":
            notice(f"{self._cause}, so noise outside the model's blocks is drawn on the CPU, and copied to the device")
            return self._draw_on_host(operator, given, device)
        if is_common and device is None and name in self._portable and _has_portable_form(name, given):
            return _draw_portably(name, given)
        keys = keys & dispatch_keys_after(DispatchKey.BackendSelect)
        return operator.redispatch(keys, *args, **kwargs)

    def _draw_on_host(self, operator: Any, given: dict[str, Any], device: torch.device) -> Any:
        written = next((each.name for each in schema_of(operator).arguments if each.is_write), None)
        moved = {
            name: torch.empty_like(value, device="cpu") if name == written else trees.map_tensors(Tensor.cpu, value)
            for name, value in given.items()
        }
        if (generator := given.get("generator")) is not None and generator.device.type != "cpu":
            moved["generator"] = self.stand_in(generator)
        positional = [moved.pop(each.name) for each in schema_of(operator).arguments if not each.kwarg_only]
        result = operator(*positional, **moved)
        if written is None:
            return trees.map_tensors(lambda each: each.to(device), result)
        return _store(given[written], result)

    def stand_in(self, generator: torch.Generator) -> torch.Generator:
        """Return the CPU generator that replaces one of a device, and starts again whenever the script seeds that.

        The device's generator gets a new seed at each draw, so that even seeding it with its first seed shows.
        """
        key = address_of(generator)
        seed = generator.initial_seed()
        expected, host = self._stand_ins.get(key, (None, None))
        if host is None or seed != expected:
            host = torch.Generator().manual_seed(seed)
        generator.manual_seed(_next_seed(host))
        self._stand_ins[key] = generator.initial_seed(), host
        return host


def _next_seed(generator: torch.Generator) -> int:
    """Hash the generator's state. The result never looks like the seed of a rank's own stream."""
    return xxhash.xxh3_64_intdigest(as_bytes(generator.get_state())) >> 2


def _has_portable_form(name: str, given: dict[str, Any]) -> bool:
    is_unbounded = name == "random" and given.get("to") is None
    return not (is_unbounded or any(each.is_complex() for each in trees.tensors(given)))


def _draw_portably(name: str, given: dict[str, Any]) -> Tensor:
    """Draw with NumPy, and advance PyTorch's generator."""
    target = next((given[key] for key in ("out", "self") if given.get(key) is not None), None)
    generator = given["generator"] or torch.default_generator
    generator.manual_seed(seed := _next_seed(generator))
    numpy = np.random.RandomState(np.random.PCG64(seed))  # Unlike `Generator`, it is the same in all versions.
    operands = [each for key, each in given.items() if isinstance(each, Tensor) and key != "out"]
    shape = tuple(torch.broadcast_shapes(*(each.shape for each in operands)))

    def tensor(values: Any) -> Tensor:
        return torch.from_numpy(np.asarray(values))

    if name == "normal":
        values = given["mean"] + given["std"] * tensor(numpy.standard_normal(shape))
    elif name == "uniform":
        assert target is not None
        steps = round(2 / torch.finfo(target.dtype).eps)  # Finer ones could be rounded up to the excluded limit.
        values = given["from"] + (given["to"] - given["from"]) * tensor(numpy.randint(steps, size=shape) / steps)
    elif name == "bernoulli":
        values = tensor(numpy.random_sample(shape)) < given.get("p", given["self"])
    elif name == "exponential":
        values = tensor(numpy.standard_exponential(shape)) / given["lambd"]
    elif name == "random":
        values = tensor(numpy.randint(given.get("from", 0), given["to"], shape, dtype=np.int64))
    else:
        values = tensor(numpy.permutation(given["n"]))
    return values.to(operands[0].dtype) if target is None else _store(target, values)


def _store(target: Tensor, values: Tensor) -> Tensor:
    return (target if target.shape == values.shape else target.resize_(values.shape)).copy_(values)
