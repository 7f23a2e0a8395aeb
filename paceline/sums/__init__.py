"""The gradient sum of `machines`, and the compressed one of `--ddp` and the workers' all-reduce.

Read the modules in this order:

1. `peer_sum.py` is the sum: it encodes, sends and adds buckets. `schedule.py` says who adds which slice, and where the
   buckets end. `peers.py` is the transport that it needs.
   Where hosts have several ranks, `host_sum.py` adds within each host first, as `hosts.py` arranges it.
2. `compression.py` is the state that lasts between sums and goes into checkpoints: the codec, and `residuals.py`.
   The codecs themselves are in `paceline.codecs`, whose `sums.py` applies one to a bucket.
3. `group_sum.py` is the transport over the collectives of a `group.py`, for workers and DDP. That of machines is
   `split/sharing/link_peers.py`. Without a codec, a group uses its own all-reduce, such as NCCL's.
4. `auto_codec.py` is the rule of `codec = "auto"`. `codec_choice.py` applies it to a group, with `link_times.py`.
5. `late_sum.py` takes the place of the sum under `preset = "auto"`, if no codec hides the link. It averages the
   changes that `own_weights.py` keeps for each rank, as a `late_fragment.py` in each step. `auto_codec.py` has that
   rule too.
"""
