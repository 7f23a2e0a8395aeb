"""The cells that do not equal one process, with what paceline must say in each. `make docs` publishes this table."""

import dataclasses

from paceline.errors import DataError, ModelError, OptimizerError, ResumeError, ScriptError


@dataclasses.dataclass(frozen=True)
class Refusal:
    """Under each of `settings`, each of `idioms` raises `error`, and `says` is in its text.

    One that `warns` prints that text and goes on. It raises its `error`, if it has one, with `on_mismatch = "stop"`.
    """

    idioms: str
    settings: str
    error: type[Exception] | None
    says: str
    instead: str
    warns: bool = False
    in_pairs: str = ""
    """Further idioms that may cause it together with another."""


PLAIN_WORKERS = "servers allreduce resume"
WORKERS = f"{PLAIN_WORKERS} accelerate trainer lightning trainer_resume"
FSDP = "fsdp split_resume"
DIVIDED, TURNS = "divided divided_passes", "turns trainer_turns"
PIPELINES = "pipeline machines machines_passes machines_resume trainer_machines"
CHOSEN = "automatic automatic_resume trainer_automatic"
PLAIN_MACHINES = f"machines machines_passes machines_resume {DIVIDED} turns automatic automatic_resume"
SPLITS = f"{FSDP} {PIPELINES} {CHOSEN} {DIVIDED} {TURNS} tensor"

AVERAGE_FIRST = "Call `worker.average_gradients()` after `backward()`."
MASK_FIRST = "Call `prune.identity` before `prepare`, and keep the mask."
IN_NEW_MODEL = "Load the weights into a new model, and remove it there."
FREEZE_OBSERVERS = "Calibrate before `prepare`, and freeze the observers."

RETURNING = ("ObserveLater", "ObserveWeights")
"""In a pipeline, these idioms fail a check. The run says so, and equals one process after its restart."""

REFUSALS = [
    Refusal("ClipOneBlock", WORKERS, ModelError, "average_gradients() before clipping", AVERAGE_FIRST),
    Refusal(
        "AddParameterGroup",
        f"{PLAIN_WORKERS} {FSDP} pipeline tensor {PLAIN_MACHINES}",
        OptimizerError,
        "add_param_group() cannot continue the epochs",
        "Call `prepare` again, or start with all groups and give the late ones `lr = 0`.",
    ),
    Refusal("PruneDuringTraining", WORKERS, ModelError, "call prune.identity before prepare()", MASK_FIRST),
    Refusal("PruneDuringTraining", "federation", ModelError, "a layer was added", MASK_FIRST),
    Refusal("PruneDuringTraining PruneAndRemove", SPLITS, ModelError, "after the model was split", MASK_FIRST),
    Refusal("RemovePruning RemoveParametrization", "federation", ModelError, "a layer was added", IN_NEW_MODEL),
    Refusal("RemovePruning", SPLITS, ModelError, "after the model was split", IN_NEW_MODEL),
    Refusal(
        "RemoveParametrization",
        f"{FSDP} {PIPELINES} {CHOSEN} {DIVIDED} {TURNS}",
        ModelError,
        "after the model was split",
        IN_NEW_MODEL,
    ),
    Refusal(
        "UnsizedObservers",
        f"{WORKERS} {SPLITS} federation",
        ModelError,
        "run the model on one batch before prepare()",
        "Run the model on one batch before `prepare`.",
    ),
    Refusal(
        "ObserveActivations",
        PIPELINES,
        ModelError,
        "updates the buffer",
        FREEZE_OBSERVERS,
        in_pairs="ObserveWeights ObserveLater CalibrateAfterTraining",
    ),
    Refusal(
        "", CHOSEN, ModelError, "updates the buffer", "", in_pairs="ObserveWeights ObserveLater CalibrateAfterTraining"
    ),
    Refusal(
        "RateFromGatheredLoss",
        "federation",
        ScriptError,
        "in a federation",
        "Use the client's own loss, because clients send each other nothing.",
    ),
    Refusal(
        "SkipSomeBatches",
        "accelerate",
        DataError,
        "had no backward pass",
        "Call `worker.weight(0)`, and then `accelerator.backward`.",
    ),
    Refusal(
        "RateFromTrainingLoss",
        FSDP,
        OptimizerError,
        "different learning rates",
        "Average the loss with `worker.all_gather`.",
    ),
    Refusal("DeepCopyAverage", SPLITS, ModelError, "average_weights()", "Call `worker.average_weights()`."),
    Refusal("SaveWholeModule", SPLITS, ModelError, "cannot be copied or pickled", "Save `model.state_dict()`."),
    Refusal(
        "GradientsFromAutograd",
        f"{FSDP} pipeline machines machines_passes machines_resume {DIVIDED}",
        ModelError,
        "cannot differentiate a split model",
        "Call `backward()`, and read `.grad`.",
    ),
    Refusal("RoundInForward", FSDP, ModelError, "the forward pass changes", "Compute with a rounded copy."),
    Refusal(
        "ShrinkInForward",
        f"{FSDP} {PIPELINES}",
        ModelError,
        "forward pass changes",
        "Change it in the loop.",
    ),
    Refusal(
        "RoundInForward",
        PIPELINES,
        ModelError,
        "forward() stores a tensor",
        "Compute with a rounded copy.",
    ),
    Refusal(
        "TwoBackwardPasses",
        PIPELINES,
        ScriptError,
        "backward twice",
        "Add the losses, and call `backward` once.",
    ),
    Refusal("FeatureFromHook", PIPELINES, ModelError, "through a hook", "Return the tensor from `forward`."),
    Refusal(
        "ClipByHand SignOfGradient SkipSpikes", WORKERS, ScriptError, "changes the gradient", AVERAGE_FIRST, warns=True
    ),
    Refusal(
        "ClampInGradientHook",
        f"{WORKERS} {FSDP}",
        ScriptError,
        "a hook changes the gradient",
        f"{AVERAGE_FIRST} Then change `.grad`.",
        warns=True,
    ),
    Refusal(
        "ClipThenDrop", WORKERS, ScriptError, "after clipping", AVERAGE_FIRST, warns=True, in_pairs="ClipNorm ClipValue"
    ),
    Refusal("SumInBuffer", PIPELINES, ModelError, "updates the buffer", "Set `micro_batches = 1`."),
    Refusal(
        "SumInBuffer",
        f"{WORKERS} {FSDP}",
        ScriptError,
        "has another value for each share",
        "Combine the sums with `worker.all_gather`.",
        warns=True,
    ),
    Refusal(
        "ObserveActivations ObserveLater",
        f"{WORKERS} {FSDP}",
        ScriptError,
        "a quantization observer sees only that share",
        FREEZE_OBSERVERS,
        warns=True,
    ),
    Refusal(
        "PruneByLastBatch BooleanMaskByLastBatch",
        f"{WORKERS} {FSDP}",
        ScriptError,
        "choose the same mask on all workers",
        "Combine the scores with `worker.all_gather`.",
        warns=True,
    ),
    Refusal(
        "KeepGradients",
        "resume split_resume machines_resume automatic_resume",
        ResumeError,
        "has not reset it since the last step",
        "Call `zero_grad` in every step, and use momentum.",
    ),
    Refusal("", "servers allreduce", ScriptError, "has not reset it", "", warns=True, in_pairs="KeepGradients"),
    Refusal(
        "CountStepsOfOddStream",
        PLAIN_WORKERS,
        ScriptError,
        "has no batch for an epoch's last step",
        "Count steps with `worker.version`.",
        warns=True,
        in_pairs="CountVersionsOfOddStream ShortLastBatch LastBatchOfOne",
    ),
    Refusal("", PLAIN_WORKERS, ScriptError, "the end of its batches", "", in_pairs="RateFromGatheredLoss"),
    Refusal("SharpnessAware", WORKERS, ScriptError, "between two backward passes", AVERAGE_FIRST, warns=True),
    Refusal(
        "ClassWeights",
        f"{PLAIN_WORKERS} {FSDP}",
        ScriptError,
        "has class weights",
        "Call `worker.weight(class_weights[labels].sum())`.",
        warns=True,
    ),
    Refusal(
        "SummedLoss",
        f"{WORKERS} {FSDP}",
        ScriptError,
        'reduction="sum"',
        "Take the mean, and scale the learning rate.",
        warns=True,
    ),
    Refusal(
        "RateFromTrainingLoss",
        WORKERS,
        OptimizerError,
        "lr of the optimizer differs",
        "Average the loss with `worker.all_gather`.",
        warns=True,
    ),
]


def declared(setting, idioms):
    """Return the refusals of these idioms under a setting."""
    own = [each for each in REFUSALS if setting in each.settings.split()]
    return [
        each for each in own if set(idioms) & {*each.idioms.split(), *(each.in_pairs.split() if idioms[1:] else ())}
    ]
