"""Split a model over the ranks of one worker: FSDP, pipeline and tensor parallelism."""
