"""The one home of PyTorch's private names, which any release of PyTorch may move.

Other modules import them from here, and ruff's rules SLF001 and PLC2701 refuse them anywhere else. So an
upgrade of PyTorch starts here, and in the two lists of patched functions, `train/patches/table.py` and
`utils/file_patches.py`.

A worker calls `check_torch` when it starts. A missing name gets a notice and no error, because most runs need only a
few of them. The first use of a missing function or class raises `VersionError`.
"""

import functools
import pkgutil
from collections.abc import Callable, Sequence
from datetime import timedelta
from operator import attrgetter
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from paceline.errors import VersionError
from paceline.utils.libraries import TORCH, missing_in

_missing: list[str] = []
"""The functions and classes that `_find` did not find."""


def _find(path: str) -> Any:
    """Return the object at "module:name", or a stand-in that raises `VersionError` when it is used."""
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        name = path.replace(":", ".")
    _missing.append(name)

    def refuse(*_args: object, **_kwargs: object) -> NoReturn:
        raise VersionError(f"torch {TORCH.version} lacks {name}, which this program needs", TORCH.fix)

    class Refusing(type):
        # `isinstance` must raise too. If it said False, a batch norm would silently count as another layer.
        __call__ = __instancecheck__ = __subclasscheck__ = refuse

    return Refusing("Missing", (), {})


# Base classes

BatchNormBase: Any = _find("torch.nn.modules.batchnorm:_BatchNorm")
ConvolutionBase: Any = _find("torch.nn.modules.conv:_ConvNd")
DropoutBase: Any = _find("torch.nn.modules.dropout:_DropoutNd")
DataLoaderIterator: Any = _find("torch.utils.data.dataloader:_BaseDataLoaderIter")
TensorBase: Any = _find("torch._C:TensorBase")

# Operations on lists of tensors, which launch few kernels

foreach_add = _find("torch:_foreach_add")
foreach_add_ = _find("torch:_foreach_add_")
foreach_copy_ = _find("torch:_foreach_copy_")
foreach_mul = _find("torch:_foreach_mul")
foreach_mul_ = _find("torch:_foreach_mul_")
foreach_norm = _find("torch:_foreach_norm")
flatten_dense_tensors = _find("torch._utils:_flatten_dense_tensors")
take_tensors = _find("torch._utils:_take_tensors")

# Nested containers of tensors

apply_to_tensors = _find("torch.distributed.utils:_apply_to_tensors")
tree_flatten = _find("torch.utils._pytree:tree_flatten")
tree_leaves = _find("torch.utils._pytree:tree_leaves")
tree_map = _find("torch.utils._pytree:tree_map")
tree_map_only = _find("torch.utils._pytree:tree_map_only")
tree_unflatten = _find("torch.utils._pytree:tree_unflatten")

# Tensor subclasses, modes and the dispatcher

DisableTorchDispatch = _find("torch._C:_DisableTorchDispatch")
DisableTorchFunction = _find("torch._C:DisableTorchFunction")
DisableTorchFunctionSubclass = _find("torch._C:DisableTorchFunctionSubclass")
DispatchKey = _find("torch._C:DispatchKey")
DispatchKeySet = _find("torch._C:DispatchKeySet")
FakeTensorMode = _find("torch._subclasses.fake_tensor:FakeTensorMode")
ForceDispatchKeyGuard = _find("torch._C:_ForceDispatchKeyGuard")
TorchDispatchMode: Any = _find("torch.utils._python_dispatch:TorchDispatchMode")
are_functorch_transforms_active = _find("torch._C:_are_functorch_transforms_active")
disable_current_modes = _find("torch.utils._python_dispatch:_disable_current_modes")
disabled_torch_function = _find("torch._C:_disabled_torch_function_impl")
dispatch_key_for_device = _find("torch._C:_dispatch_key_for_device")
dispatch_keys_after = _find("torch._C:_dispatch_keyset_full_after")
excluded_dispatch_keys = _find("torch._C:_dispatch_tls_local_exclude_set")
included_dispatch_keys = _find("torch._C:_dispatch_tls_local_include_set")
make_subclass = _find("torch:Tensor._make_subclass")
make_wrapper_subclass = _find("torch:Tensor._make_wrapper_subclass")
pad_packed_sequence = _find("torch:_pad_packed_sequence")
scoped_library = _find("torch.library:_scoped_library")


def schema_of(operator: Any) -> Any:
    """Return an operator's signature, which also says which arguments it writes."""
    return operator._schema


def has_schema(operator: Any) -> bool:
    """Return False for a higher-order operator, such as `torch.cond`."""
    return hasattr(operator, "_schema")


# Operators

aten_cpu_flash_attention = _find("torch:ops.aten._scaled_dot_product_flash_attention_for_cpu")
aten_foreach_norm = _find("torch:ops.aten._foreach_norm.Scalar")
aten_to_copy = _find("torch:ops.aten._to_copy.default")
aten_trilinear = _find("torch:ops.aten._trilinear")


def mkl_packed_linear(weight: Tensor, rows: int) -> Callable[[Tensor, Tensor | None], Tensor]:
    """Return `F.linear` for inputs of `rows` rows, with the weight packed once. Only builds with MKL have it."""
    packed = torch.ops.mkl._mkl_reorder_linear_weight(weight, rows)
    return lambda inputs, bias: torch.ops.mkl._mkl_linear(inputs, packed, weight, bias, rows)


# Tensors and their memory

tensor_has_storage = _find("torch._C:_has_storage")
is_alias_of = _find("torch._C:_is_alias_of")
storage_address = _find("torch._C:_storage_address")
storage_use_count = _find("torch._C:_storage_Use_Count")
"""Takes the `address_of` a storage, and returns the number of tensors and storage objects that share it."""
sparse_values = _find("torch:Tensor._values")
"""Unlike `Tensor.values`, it also takes a sparse tensor that is not coalesced."""
tensor_use_count = _find("torch:Tensor._use_count")


def version_of(tensor: Tensor) -> int:
    """Return the counter that each in-place operation raises. A write through `.data` does not raise it."""
    return tensor._version


def version_or_zero(tensor: Tensor) -> int:
    """Return `version_of(tensor)`, or 0 for a tensor from `torch.inference_mode`, which has no counter."""
    return 0 if tensor.is_inference() else tensor._version


def base_or_self(tensor: Tensor) -> Tensor:
    """Return the tensor that this one is a view of, or this one if it is no view."""
    base = tensor._base
    return tensor if base is None else base


def view_base(tensor: Tensor) -> Any:
    """Return the tensor that this one is a view of, or None."""
    return tensor._base


def address_of(thing: Any) -> int:
    """Return the address of the C++ object behind a storage or a generator, which may have several Python objects."""
    return thing._cdata


def local_shard_of(dtensor: Any) -> Tensor:
    """Return a DTensor's own shard. `to_local` would add a node to the autograd graph."""
    return dtensor._local_tensor


# Autograd

SavedTensor: Any = _find("torch._C._autograd:SavedTensor")
current_autograd_node = _find("torch._C:_current_autograd_node")
current_graph_task_id = _find("torch._C:_current_graph_task_id")
"""Returns the number of the backward pass that this thread is running, or -1."""
is_checkpoint_valid = _find("torch.autograd:_is_checkpoint_valid")
"""Returns False inside `torch.autograd.grad`, and inside a backward pass with `inputs`."""
is_forward_grad_enabled = _find("torch._C:_is_fwd_grad_enabled")
is_graph_kept = _find("torch._C._autograd:_get_current_graph_task_keep_graph")
"""Returns the `retain_graph` of the running backward pass."""
next_sequence_number = _find("torch.autograd:_get_sequence_nr")
"""Returns the number that this thread's next autograd node will get."""
queue_callback = _find("torch.autograd:Variable._execution_engine.queue_callback")
"""Calls a function when the running backward pass ends."""
top_saved_tensors_hooks = _find("torch._C._autograd:_top_saved_tensors_default_hooks")


def is_in_backward() -> bool:
    """Return whether this thread is running a backward pass."""
    return current_graph_task_id() != -1


def sequence_number_of(node: Any) -> int:
    """Return an autograd node's place in the order in which its thread created them."""
    return node._sequence_nr()


def custom_function_of(node: Any) -> Any:
    """Return the `torch.autograd.Function` that made an autograd node, or None for a node of PyTorch's own."""
    return getattr(node, "_forward_cls", None)


def saves_argument(node: Any, name: str) -> bool:
    """Return whether this kind of autograd node keeps the argument `name` for the backward pass."""
    return hasattr(type(node), f"_saved_{name}")


def saved_argument(node: Any, name: str) -> Any:
    """Return the argument `name` that an autograd node has kept for the backward pass."""
    return getattr(node, f"_saved_{name}")


@functools.cache
def raw_saved_names(node_class: type) -> list[str]:
    """Return the attributes through which a kind of autograd node gives its `SavedTensor` objects."""
    return [name for name in dir(node_class) if name.startswith("_raw_saved_")]


# A module's own tables. They hold None for an unset entry, and writing to them runs no hook.


def own_parameters(module: Any) -> Any:
    return module._parameters


def set_own_parameters(module: Any, table: Any) -> None:
    module._parameters = table


def own_buffers(module: Any) -> Any:
    return module._buffers


def own_modules(module: Any) -> Any:
    return module._modules


def non_persistent_buffers(module: Any) -> set[str]:
    """Return the names of the buffers that the module leaves out of its state dict."""
    return module._non_persistent_buffers_set


def convert_tensors(module: Any, convert: Callable[[Tensor], Tensor], recurse: bool) -> Any:
    """Do the work of `to`, `cuda` and `half`, even if the module has an attribute `CONVERT_METHOD` of its own."""
    return type(module)._apply(module, convert, recurse)


def is_compiled_in_place(module: nn.Module) -> bool:
    """Return whether `module.compile()` has been called."""
    return module._compiled_call_impl is not None


def pruned_name(pruning_hook: Any) -> str:
    """Return the name of the tensor that a hook of `torch.nn.utils.prune` masks."""
    return pruning_hook._tensor_name


CONVERT_METHOD = "_apply"
LISTING_METHOD = "_named_members"

# These cost no Python call, so they serve the loops that visit all modules or tensors in every step.
get_version = attrgetter("_version")
get_modules = attrgetter("_modules")
get_modules_and_parameters = attrgetter("_modules", "_parameters")
get_module_hooks = attrgetter("_forward_hooks", "_forward_pre_hooks", "_backward_hooks")
get_tensor_hooks = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")

# Tables of hooks, by their handles' ids. A tensor has None in place of a table until it gets a hook.


def forward_pre_hooks(module: Any) -> Any:
    return module._forward_pre_hooks


def set_forward_pre_hooks(module: Any, table: Any) -> None:
    module._forward_pre_hooks = table


def forward_hooks(module: Any) -> Any:
    return module._forward_hooks


def set_forward_hooks(module: Any, table: Any) -> None:
    module._forward_hooks = table


def always_called_forward_hooks(module: Any) -> Any:
    return module._forward_hooks_always_called


def backward_pre_hooks(module: Any) -> Any:
    return module._backward_pre_hooks


def backward_hooks(module_or_tensor: Any) -> Any:
    return module_or_tensor._backward_hooks


def post_accumulate_grad_hooks(tensor: Any) -> Any:
    return tensor._post_accumulate_grad_hooks


def state_dict_pre_hooks(module: Any) -> Any:
    return module._state_dict_pre_hooks


def state_dict_hooks(module: Any) -> Any:
    return module._state_dict_hooks


def load_state_dict_post_hooks(module: Any) -> Any:
    return module._load_state_dict_post_hooks


global_backward_hooks = _find("torch.nn.modules.module:_global_backward_hooks")
global_forward_hooks = _find("torch.nn.modules.module:_global_forward_hooks")
global_forward_hooks_with_kwargs = _find("torch.nn.modules.module:_global_forward_hooks_with_kwargs")
global_forward_pre_hooks = _find("torch.nn.modules.module:_global_forward_pre_hooks")
global_step_post_hooks = _find("torch.optim.optimizer:_global_optimizer_post_hooks")
global_step_pre_hooks = _find("torch.optim.optimizer:_global_optimizer_pre_hooks")

STEP_PRE_HOOKS = "_optimizer_step_pre_hooks"
STEP_POST_HOOKS = "_optimizer_step_post_hooks"
"""The attributes of an optimizer that hold its hooks. A custom optimizer may lack them."""

# Schedulers


def mark_stepped(optimizer: Any) -> None:
    """Tell the optimizer's schedulers that it has stepped. They would warn of a wrong order of calls otherwise."""
    optimizer._opt_called = True


def is_in_initial_step(scheduler: Any) -> bool:
    """Return whether the scheduler's constructor is making its first step."""
    return scheduler._is_initial


# Devices


def starts_lazily(backend: Any) -> bool:
    """Return whether PyTorch can queue a call until it starts this backend, as it does in CUDA and XPU builds."""
    return hasattr(backend, "_lazy_call") and getattr(backend, "_is_compiled", lambda: False)()


def call_at_start(backend: Any, function: Callable[[], object]) -> None:
    """Call `function` when a backend that `starts_lazily` starts, or now if it has."""
    backend._lazy_call(function)


# torch.distributed

PICKLE_FUNCTION = "_object_to_tensor"
UNPICKLE_FUNCTION = "_tensor_to_object"
NEW_GROUP_FUNCTION = "_new_process_group_helper"
SET_TIMEOUT_FUNCTION = "_set_pg_timeout"
"""Functions of `torch.distributed.distributed_c10d` that paceline replaces."""

BUILTIN_HOOK_METHOD = "_register_builtin_comm_hook"
JOIN_WORK_METHOD = "_set_forward_pass_work_handle"
"""Methods of `DistributedDataParallel` and of its `Reducer` that `--ddp` replaces."""

work_from_future = _find("torch._C._distributed_c10d:_create_work_from_future")


def process_groups() -> Any:
    """Return the table that maps each process group to its backend's name and its store."""
    return torch.distributed.distributed_c10d._world.pg_map


def exempt_from_flight_recorder(backend: str) -> None:
    """Keep PyTorch from attaching its recorder, which needs a backend in C++. Older versions attach none."""
    exempt: set[str] = getattr(torch.distributed.distributed_c10d, "_FR_SELF_RECORDING_BACKENDS", set())
    exempt.add(backend)


def record_backend(group: Any, backend: str, by_device: str) -> None:
    """Make `get_backend` and `get_backend_config` return these names for a process group."""
    world: Any = torch.distributed.distributed_c10d._world
    _, store = world.pg_map[group]
    world.pg_map[group] = backend, store
    world.pg_backend_config[group] = by_device


_begin_record = _find("torch._C._autograd:_record_function_with_args_enter")
_is_profiling = _find("torch._C._autograd:_profiler_enabled")


def profile_until_done(name: str, tensors: Sequence[Tensor], future: Any) -> None:
    """If this thread is being profiled, record an event with these inputs that lasts until the future is done."""
    if _is_profiling():
        torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(_begin_record(name, *tensors), future)


def operation_count(group: Any) -> int:
    """Return the number of collectives that a process group has started."""
    return group._get_sequence_number_for_group()


def gloo_options(host: str, timeout: timedelta) -> Any:
    """Return the options of a Gloo group that listens at the address `host`."""
    gloo: Any = torch.distributed.ProcessGroupGloo
    options = gloo._Options()
    options._devices = [gloo.create_device(hostname=host)]
    options._timeout = timeout
    return options


def communication_hook_name(ddp_model: Any) -> str | None:
    """Return the name of the hook that the program has registered on a DistributedDataParallel model."""
    return ddp_model._get_ddp_logging_data().get("comm_hook")


def unlist_communication_hook(ddp_model: Any) -> None:
    """Keep a DDP model's newest communication hook out of its pickles and copies. Its reducer still calls the hook."""
    ddp_model._comm_hooks.pop()


# torch.compile. Importing `torch._dynamo` takes a second, so nothing here looks it up before it is needed.

disable_compiler = _find("torch:_disable_dynamo")


def compiler_error() -> type[Exception]:
    """Return the base class of the errors of `torch.compile`."""
    return torch._dynamo.exc.TorchDynamoException


def has_compiled() -> bool:
    """Return whether `torch.compile` has compiled any function in this process."""
    return bool(torch._dynamo.convert_frame.FRAME_COUNTER)


def skip_compiling_frame(skips_callees: bool) -> Any:
    """Return the compiler's answer that runs this one call eagerly."""
    dynamo: Any = torch._dynamo.types
    # Newer versions of PyTorch raise if a call with `fullgraph=True` has counted no frame. Otherwise the count is -1.
    set_count = getattr(torch._C._dynamo.eval_frame, "set_fullgraph_compiled_frame_count", None)
    if set_count is not None and set_count(-1) >= 0:
        set_count(1)
    actions = dynamo.FrameAction
    strategy = dynamo.FrameExecStrategy(actions.SKIP, actions.SKIP if skips_callees else actions.DEFAULT)
    return dynamo.ConvertFrameReturn(frame_exec_strategy=strategy, apply_to_code=False)


def new_loader_iterator(loader: Any) -> Any:
    """Return a new iterator of PyTorch's own, as a DataLoader's `__iter__` creates it."""
    return type(loader)._get_iterator(loader)


def replace_loader_iterator(loader: Any, create: Callable[[], Any]) -> None:
    """Let one DataLoader's `__iter__` call `create` whenever it needs a new iterator."""
    vars(loader)["_get_iterator"] = create


# The check

ATTRIBUTES = {
    "torch:Tensor": "_backward_hooks _base _cdata _post_accumulate_grad_hooks _version",
    "torch:ops.aten.add.Tensor": "_schema",
    "torch:ops.profiler": "_call_end_callbacks_on_jit_fut",
    "torch:ops.profiler._call_end_callbacks_on_jit_fut": "_RecordFunction",
    "torch._C:_FunctionBase": "_sequence_nr",
    "torch.distributed:ProcessGroup": "_get_sequence_number_for_group",
    "torch.distributed:ProcessGroupGloo": "_Options",
    "torch.distributed:Reducer": "_set_forward_pass_work_handle",
    "torch.distributed:ProcessGroupGloo._Options": "_devices _timeout",
    "torch.distributed.distributed_c10d": (
        "_new_process_group_helper _object_to_tensor _set_pg_timeout _tensor_to_object _world"
    ),
    "torch.nn.parallel:DistributedDataParallel": "_get_ddp_logging_data _register_builtin_comm_hook",
    "torch.optim.lr_scheduler:LRScheduler": "_is_initial",
    "torch.utils.data:DataLoader": "_get_iterator",
    "torch.utils.data.dataloader:_BaseDataLoaderIter": "_reset",
}
"""The attributes that the functions above use, by a module, class or object that has them."""

MODULE_ATTRIBUTES = (
    "_apply _backward_hooks _backward_pre_hooks _buffers _compiled_call_impl _forward_hooks "
    "_forward_hooks_always_called _forward_pre_hooks _load_state_dict_post_hooks _modules _named_members "
    "_non_persistent_buffers_set _parameters _state_dict_hooks _state_dict_pre_hooks"
)
"""The attributes of `nn.Module`, most of which only an instance has."""


def missing_names() -> list[str]:
    """Return the private names that this version of PyTorch lacks."""
    module = nn.Module()
    of_modules = [f"Module.{name}" for name in MODULE_ATTRIBUTES.split() if not hasattr(module, name)]
    return _missing + missing_in(ATTRIBUTES) + of_modules


def check_torch() -> None:
    """Print one notice if PyTorch lacks a private name, or if its version is untested."""
    TORCH.check(also_missing=missing_names())
