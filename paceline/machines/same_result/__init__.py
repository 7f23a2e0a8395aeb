"""Check that the machines of a worker train the same thing.

Each machine computes its share of a step with its own copy of the program, so all copies must mean the same. If they do
not, the first machine continues alone, because its program is the one that the user has started.

| What may differ | Where it is compared | When |
|---|---|---|
| the data, code and arguments | `setups.py` | in `prepare` |
| the optimizers' state | `comparisons.py` | before the first update |
| the model's code, or a library's loss | `trial_comparison.py` | before it too, and at doubling intervals |
| the script's loss, inputs and clipping | `split/sharing/loss_record.py` | in every step |
| every element of the inputs | `split/loop/same_inputs.py` | in the first steps, and in every hundredth |
| the hyperparameters | `split/exchange/worker.py` | in every step |
| the weights | `split/loop/agreement.py` | at growing intervals |
| the program's branches | `split/link_mesh.py` | in every operation |

Start with `comparisons.py`, which turns each difference into a finding. `likely_causes.py` words its message.
"""
