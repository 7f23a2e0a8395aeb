"""What the ways of sharing a model's work have in common. A pipeline and the machines' other ways build on it.

Read the modules in this order:

1. `shared_model.py` has the interface of a way. `interception.py` brings it the script's `calls.py`.
   `checkpoints.py` recognizes recomputations, and `own_inputs.py` the calls whose inputs differ by rank.
   `resumable.py` keeps a call inside `torch.compile`.
2. `placement.py` records which ranks hold each weight, within the limits of `memory.py`. `moves.py` and
   `stage_attributes.py` change that.
3. `gradients.py` lets `backward()` leave work for later, where `delays.py` allows it.
   `gradient_sums.py` adds the ranks' terms. On joined machines, `link_sum.py` collects them, and `link_exchange.py`
   gives them to `paceline.sums`, whose buckets `link_peers.py` carries and `link_meter.py` times.
4. `outputs.py` gives all machines the output that one has computed. It travels by `deliveries.py` and `messages.py`,
   and `lazy_tensor.py` stands for it meanwhile. `script_graph.py` makes it differentiable.
5. `snapshots.py` and `kept_graphs.py` notice other effects of a pass, and `call_watch.py` those of a frozen model.
   `dataflow.py` and `comparison.py` examine trial passes, and `stage_graphs.py` the script's loss.
6. `randomness.py`, `common_draws.py` and `huggingface.py` keep random streams and caches in step.
"""
