"""Model state: its spec and chunk layout, worker replicas, server shards, optimizers and file formats."""
