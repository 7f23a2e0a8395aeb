"""`--machines`: several machines run one unmodified program, and share the work of each of its steps.

1. `step.py` is a usual step, from the batches to the update. A library's loop calls it through `library_loop.py`.
2. `batches.py` gives all machines the same batches, and `turns/` gives each batch to the machine that computes it.
   `divided/` is another *way* to share a step, and the pipeline of `paceline.split` is the third.
3. `choice/` measures the machines and chooses the way. `choice/kinds/` has one file for each.
4. `same_result/` has the checks that all machines train the same thing. `clipping.py` clips the summed gradients.
5. `exchange/` reports the steps to the run, and saves the checkpoints.
6. `worker.py`, `preparation.py` and `model.py` build all that in `prepare`, on the classes of a split worker.
7. `joining/` connects the machines, and `solo/` computes the calls that only one of them makes.

The gradient sum is in `paceline.sums`.
"""
