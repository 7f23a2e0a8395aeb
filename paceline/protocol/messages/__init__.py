"""What workers, shards and the sequencer say to each other. Every message is a typed msgspec Struct; tensors travel
as raw bytes behind a message, never in it. Each module has what is said between two of them."""

# ruff: noqa: F403, F405

import msgspec

from paceline.protocol.messages.answers import *
from paceline.protocol.messages.autotune import *
from paceline.protocol.messages.core import *
from paceline.protocol.messages.gather import *
from paceline.protocol.messages.links import *
from paceline.protocol.messages.pieces import *
from paceline.protocol.messages.shards import *
from paceline.protocol.messages.sums import *
from paceline.protocol.messages.workers import *

MESSAGES = (
    Hello | Beat | Register | Digest | Order | Take | GiveBack | Leave | Stop | Announce | Changed | FetchState
    | Finished | Saved | Failed | Provide | Go | Granted | Empty | Over | Fetch | Now | Bye | Abort | Init | Push | Edit
    | EditState | Edited | OptimizerState | Values | Pull | Rows | Share | Shared | Slot | Setup | SetUp | Initialised
    | Staged | Reduce | Reduced | Update | Hurry | Drop | Send | Adopt | SendState | Forget | Keep | Kept | Close
    | Lapsed | Interrupted | Begun | Group | Fill | Parted | Welcome | Write | Written | CaughtUp | Taken | Suspend
    | Read | Found | CutDue | SaveCut | CutSaved | Awaited | Average
    | Halt | Halted | Copied
    | WriteArchive | ArchiveWritten | Archived | HoldsInitial | Gather | Gathered | Probe | Timing | SyncPlan | UseCodec
    | Relay | Relayed | CoClipped
)  # fmt: skip

DECODER = msgspec.msgpack.Decoder(MESSAGES | list[MESSAGES])
