"""Reword advice for a program that has never imported paceline, and therefore has no `worker` to call.

Messages are written for a train function. Errors, log records and the launcher's display all pass through `reworded`,
because the coordinator and the lower layers cannot know the reader.
`tests/utils/test_advice.py` keeps the table complete.
"""

has_worker = True
"""False in the processes of a `paceline run` whose library has joined on behalf of the program."""

_REGISTER = "save its state through accelerator.register_for_checkpointing() or a stateful callback"
_MACHINES = "use --machines in place of --workers"
_GATHER = "torch.distributed.all_reduce"
_SEED = "a seed that includes the process's index"

WITHOUT_WORKER = {
    # Resuming
    "register its state with worker.keep() before the loop": _REGISTER,
    "save it with worker.keep": _REGISTER,
    "pass it to worker.keep()": _REGISTER,
    "in worker.steps(n)` in place of range(n)": "in ...` as a `while` loop that counts its steps",
    "skip them with `for epoch in worker.epochs(10)` in place of range(10), or with `for step in worker.steps(1000)`": (
        "let the program skip that code after an epoch without batches, and resume again"
    ),
    "skip the completed epochs with worker.epochs(n)": "skip that code after an epoch without batches",
    "Loop over worker.epochs(n)": "Skip that code after an epoch without batches",
    # Machines and split models
    ", or worker.backward()": "",
    " worker.backward(), or smaller batches and `accumulate`": " or smaller batches with gradient accumulation",
    ", or call worker.backward(loss_fn, batch)": "",
    "call worker.backward(loss_fn, batch), or use": "use",
    "call worker.backward() to divide a share, or leave": "leave",
    ", and pass any frozen model to worker.prepare_frozen()": "",
    "seed all generators with worker.seed, and select data by worker.data_rank, not worker.process_rank": (
        "give every random generator a fixed seed, and every machine the same data"
    ),
    "under `if worker.process_rank == 0`": "only in the main process",
    ". Guard evaluation and saving with worker.rank, which is the same on all of a worker's ranks": "",
    "for a running average of the weights, call worker.average_weights(); otherwise save": "save",
    "derive both from `worker.rank`, and not from": "derive neither from",
    ", combine batch statistics with worker.all_gather": "",
    "`with worker.whole_parameters():`": "`with paceline.join().whole_parameters():`",
    ", with worker.job.seed": "",
    "worker.data_rank and worker.data_world": "the process's index",
    ", as `with worker.accumulate():` does": "",
    ".to(worker.device)": ".to(model.device)",
    # Several workers
    "to worker.device": "to the device that the library has chosen",
    "; to end training from one worker, call worker.stop()": ", and let all of them stop at the same step",
    "call worker.stop() to end training on all workers": "let all workers decide by the same, gathered metric",
    "loop with `for epoch in worker.epochs(10)` over a loader returned by prepare(), call worker.expect_steps(1000), "
    "or give": "give",
    "under `if worker.rank == 0:`": "for the main process",
    "seed with worker.seed, as in torch.manual_seed(worker.seed)": f"set {_SEED}",
    "worker.seed instead of a fixed seed, or shard the data: data[worker.rank :: worker.world]": _SEED,
    "worker.all_gather('loss', loss)": "the mean loss of all processes",
    "worker.all_gather(name, value.tolist(), per_rank=True)": _GATHER,
    "count with worker.version, or set": "set",
    "from worker.version": "from the library's step count",
    # Weights of batches, and gradients
    "call worker.weight(0) before that": "multiply its loss by 0",
    "call worker.weight(len(batch)) before optimizer.step()": _MACHINES,
    "call worker.weight(tokens) before the backward pass": _MACHINES,
    "give worker.weight() each batch's divisor: its number of targets, or class_weights[labels].sum()": _MACHINES,
    "Call worker.weight() before backward(), and accumulate with worker.accumulate()": "Set drop_last=True",
    "use `with worker.accumulate():`, or drop_last=True": "set drop_last=True",
    "on a step outside `with worker.accumulate():`": "here; set the program's own gradient accumulation",
    "call worker.average_gradients() after backward()": _MACHINES,
    "edit .grad after worker.average_gradients()": _MACHINES,
    "call worker.average_gradients() before clipping": _MACHINES,
    "remove it, and call worker.clip_grad_norm_() in on_before_optimizer_step()": "leave out --no-patch-torch",
    "call worker.clip_grad_norm_() or worker.clip_grad_value_()": "leave out --no-patch-torch",
    "call worker.clip_grad_norm_()": "leave out --no-patch-torch",
    "clip with worker.clip_grad_norm_": "let the library clip",
    ", as in model, optimizer, loader = worker.prepare(...)": "",
    "loader to worker.prepare()": "loader to the library",
}
"""Each phrase with its replacement. They apply in this order."""

_OWN_CLASSES = '. Only paceline\'s own classes take that argument: see "Call paceline" in docs/guides/libraries.md'


def reworded(text: str) -> str:
    """Return a message with advice that the program can follow."""
    if not has_worker and "worker." in text:
        for phrase, replacement in WITHOUT_WORKER.items():
            text = text.replace(phrase, replacement)
    # A message may pass through here twice, as an error's fix and then as a line on the display.
    if not has_worker and "divide_evaluation=" in text and _OWN_CLASSES not in text:
        text += _OWN_CLASSES
    return text
