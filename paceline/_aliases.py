"""Keep released import paths working: one table, and the import hook that serves it."""

import functools
import importlib
import pkgutil
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

ALIASES = {
    "cadence": "config.local_sgd",
    "client.client": "exchange.client.connection",
    "codecs.blocks": "codecs.quantization",
    "codecs.blocks:add": "codecs.quantization:add_error",
    "codecs.blocks:rows_of": "codecs.quantization:block_rows",
    "codecs.sparse": "codecs.sparsification",
    "collectives": "comm.collectives",
    "collectives:Choice": "comm.collectives:AlgorithmChoice",
    "collectives:Link": "comm.collectives:LinkCost",
    "collectives:backwards": "comm.collectives:to_all_gather",
    "collectives:by_place": "comm.collectives:by_location",
    "collectives:in_a_ring": "comm.collectives:ring_order",
    "engines.child": "runtime.process.entry_point",
    "engines.child:LAUNCHED": "runtime.process.interpreter:LAUNCHED",
    "engines.child:leave": "runtime.process.setup:fast_exit",
    "engines.child:record_error": "artifacts.events.event_log:EventLog.write_error",
    "engines.child:serve": "runtime.process.server_session:run_server",
    "engines.child:settle_in": "runtime.process.setup:configure_process",
    "engines.child:share_cores": "runtime.process.setup:share_cores",
    "engines.child:take_first_steps": "runtime.process.setup:warm_up_optimizers",
    "engines.child:work": "runtime.process.worker_session:run_worker",
    "engines.compare": "runtime.compare.runner",
    "engines.joining": "runtime.api.join",
    "engines.local": "runtime.api.launch",
    "engines.run": "artifacts.run",
    "engines.serving": "runtime.api.serve",
    "engines.threads": "runtime.launch.threads",
    "exchange.alone": "exchange.common.independent_step",
    "exchange.alone:is_sound": "exchange.common.independent_step:has_usable_gradient",
    "exchange.alone:report": "exchange.legacy:report",
    "exchange.core": "exchange.interfaces",
    "exchange.core:Exchange": "exchange.legacy:LegacyExchange",
    "exchange.from_cut": "exchange.common.checkpoint_restore",
    "exchange.from_cut:take_in": "exchange.common.checkpoint_restore:restore_replica",
    "exchange.halts": "exchange.shared.worker",
    "exchange.halts:Halts": "exchange.shared.worker:CheckpointPause",
    "exchange.own_optimizer": "exchange.common.optimizer_control",
    "exchange.own_optimizer:Moments": "exchange.common.optimizer_control:LocalOptimizerState",
    "exchange.servers.entry:upload": "exchange.servers.pull:upload",
    "exchange.servers.sharing": "exchange.servers.shared_memory",
    "exchange.servers.sharing:Sharing": "exchange.servers.shared_memory:GradientSegment",
    "exchange.servers.sharing:share": "exchange.servers.shared_memory:share_memory",
    "exchange.servers.values": "exchange.servers.weight_receiver",
    "exchange.servers.values:Values": "exchange.legacy:Values",
    "network": "comm.emulation",
    "network:Paths": "comm.emulation:NetworkSpec",
    "nn.embedding": "model.sparse.embedding",
    "placement": "config.server_placement",
    "plan.cluster": "plan.estimate.cluster",
    "plan.model": "plan.models.description",
    "plan.model:describe": "plan.models.loading:describe",
    "plan.search:Found": "plan.search:SearchResult",
    "plan.shape": "plan.models.transformer",
    "plan.task": "plan.estimate.task",
    "presets": "config.presets",
    "protocol.contributor": "protocol.worker.requests",
    "protocol.contributor:Do": "protocol.worker.requests:Command",
    "protocol.messages:Go": "protocol.messages:Release",
    "protocol.messages:Now": "protocol.messages:WeightsSent",
    "protocol.with_shards": "protocol.worker.servers",
    "protocol.with_shards:Arrived": "protocol.worker.servers:ChunkArrivals",
    "protocol.with_shards:Digest": "protocol.worker.servers:HashWeights",
    "protocol.with_shards:Receive": "protocol.worker.servers:ReceiveWeights",
    "protocol.with_shards:WithShards": "exchange.legacy:WithShards",
    "ray": "integrations.ray",
    "runtime.process.allocator": "model.allocator",
    "spark": "integrations.spark",
    "state.describe": "model.describe",
    "state.edits": "model.shard.pending_edits",
    "state.edits:merged": "model.shard.pending_edits:merge_edit",
    "state.layout": "model.layout",
    "state.layout:Piece": "model.layout:Chunk",
    "state.replica": "model.replica.cpu",
    "state.saved": "model.serialization.model_checkpoint",
    "state.saved:Saved": "model.serialization.model_checkpoint:SavedModel",
    "state.tensors": "model.tensor_bytes",
    "train.batch": "train.lr_scaling",
    "via": "config.backends",
    "watch.meter": "artifacts.events.time_breakdown",
    "wire": "comm.transport",
    "wire:EVERYWHERE": "comm.transport:WILDCARD_HOSTS",
    "wire:Loop": "comm.transport:EventLoop",
    "wire:Pool": "comm.transport:BufferPool",
    "wire:Pulse": "comm.transport:LivenessProbe",
    "wire:at_host": "comm.transport:with_host",
    "wire:place": "comm.transport:aligned_offsets",
}
"""Released paths below `paceline` and where they lead: "module", or "module:name" for a name that changed or moved."""

_MODULES = {f"paceline.{old.partition(':')[0]}" for old in ALIASES}
_MODULES |= {module.rpartition(".")[0] for module in _MODULES} - {"paceline"}


def resolve(module: str, name: str) -> Any:
    """Return what a release offered as `module.name`. Raises AttributeError."""
    old = module.removeprefix("paceline.")
    if target := ALIASES.get(f"{old}:{name}"):
        return pkgutil.resolve_name(f"paceline.{target}")
    if old in ALIASES and (name == "__all__" or not name.startswith("__")):
        new = importlib.import_module(f"paceline.{ALIASES[old]}")
        if name == "__all__":
            renamed = [key.partition(":")[2] for key in ALIASES if key.startswith(f"{old}:")]
            return [*getattr(new, name, [key for key in vars(new) if key[0] != "_"]), *renamed]
        return getattr(new, name)
    if f"{module}.{name}" in _MODULES:
        return importlib.import_module(f"{module}.{name}")
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


class _AliasLoader(Loader):
    """Creates a module that looks up missing names in the table."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = functools.partial(resolve, spec.name)
        return module

    def exec_module(self, module: ModuleType) -> None:
        """A module that has moved has no code of its own."""


class _SourceLoader(SourceFileLoader):
    """Loads a module that still exists, with the same lookup."""

    create_module = _AliasLoader.create_module


class _Finder(MetaPathFinder):
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _MODULES:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.origin is None:  # An updated clone may keep a folder that holds only __pycache__.
            return ModuleSpec(name, _AliasLoader(), is_package=True)
        if isinstance(spec.loader, SourceFileLoader):
            spec.loader = _SourceLoader(name, spec.origin)
        if spec.submodule_search_locations is None and any(old.startswith(f"{name}.") for old in _MODULES):
            spec.submodule_search_locations = []  # a released package that is a single module now
        return spec


sys.meta_path.insert(0, _Finder())
