"""Let the leader finish a program by itself, after another machine has failed outside the training loop."""

from collections.abc import Callable, Sequence

import torch

from paceline.errors import TrainError
from paceline.machines.choice.adaptive_model import AdaptiveModel
from paceline.machines.solo.forward import SoloForward
from paceline.machines.solo.lending import Lending
from paceline.model.passes.quantized import set_values
from paceline.split.link_mesh import LinkMesh
from paceline.split.shards import ParameterShard, TensorShard
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.whole.scope import using_shards
from paceline.utils.log import notice


class Takeover:
    """Connects a shared model to the mesh's meetings. All machines construct it.

    A leader with the whole model can do anything afterwards. That of a pipeline gets the other stages' weights, but not
    their optimizer state, so it can evaluate and save the model.

    Args:
        on_moved: Updates the `shards` from the placement.

    Attributes:
        on_done: Is called once the leader is the only machine.
    """

    def __init__(
        self,
        shared: SharedModel,
        adaptive: AdaptiveModel | None,
        shards: Sequence[TensorShard],
        mesh: LinkMesh,
        on_moved: Callable[[], None],
    ) -> None:
        self.on_done: Callable[[], None] = lambda: None
        self._shared = shared
        self._adaptive = adaptive
        self._shards = shards
        self._mesh = mesh
        self._on_moved = on_moved
        self._reason = ""
        self._lending = Lending(shards, shared.spares, mesh)
        mesh.lending = self._lending
        self._forward = SoloForward(shared, self._lending)
        shared.route = self._forward.route
        mesh.meetings.holds_all = self._holds_all
        mesh.meetings.take_over = self._take_over

    @property
    def has_happened(self) -> bool:
        """Whether the leader has dismissed the others."""
        return bool(self._reason)

    def check_has_stages(self, what: str) -> None:
        """Raise TrainError if the other stages of a pipeline have left."""
        if self._forward.is_permanent:
            raise TrainError(
                f"{what} needs all stages of the pipeline, but {self._reason}", "see that machine's output"
            )

    def _holds_all(self) -> bool:
        return all(shard.is_held for shard in self._shards)

    @using_shards()
    @torch.inference_mode(False)
    @torch.no_grad()
    def _take_over(self, reason: str) -> None:
        notice(f"outside the training loop, {reason}. Machine 0, which has any saved files, finishes the program alone")
        self._reason = reason
        held_all = self._holds_all()
        self._collect_stages()
        self._mesh.meetings.dismiss_others()
        self._shared.deliveries.abandon()
        if held_all and self._adaptive is not None:
            self._adaptive.continue_alone()
        else:
            self._forward.is_permanent = True
            self._shared.placement.sharers = (0,)
            self._shared.placement.size = 1
            self._on_moved()
        self.on_done()

    def _collect_stages(self) -> None:
        """Let the other stages' parameters use the spares' files, since the device may lack the room."""
        lending = self._lending
        missing = [shard for shard in self._shards if not shard.is_held]
        lending.fetch(missing)
        for shard in missing:
            if isinstance(shard, ParameterShard):
                set_values(self._shared.model, shard.name, shard.parameter, lending.read(shard))
            else:
                shard.value.copy_(lending.read(shard))
