"""Data parallelism that the script does not see: each machine computes some rows of every call of the model.

A *body* is a module whose call is divided in one piece. It is the whole model, if that treats each row alone. Otherwise
every machine runs the model's own code on the whole batch, and the larger modules that it calls are tried as bodies.

1. `divided_batch.py` handles the script's calls, and `submodules.py` brings it those inside the model.
2. `bodies.py` remembers which calls are bodies, which `division.py` finds out from trial passes. `mixing.py` follows
   the rows through the code, and `split/pass_observer.py` tells what a mean loss has counted.
   `site.py` describes a call.
3. `passes.py` runs a body's forward and backward passes, and `rows.py` joins their results only where that is needed.
4. `audits.py` decides when to repeat the trial on a real batch, and `rehearsal.py` lets `split/audit/` compare
   gradients.
5. `cost.py` describes the result to the machines' choice. `draws.py` lets one machine repeat a divided pass.
   `coupling.py` applies `mixing.py` to the blocks of a pipeline.
"""
