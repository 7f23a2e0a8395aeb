"""A parameter server's shard of the model: weights, staged gradients and optimizer steps."""
