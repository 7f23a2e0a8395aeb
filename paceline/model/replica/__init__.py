"""A worker's model replica: read its gradients and load its weights by chunk, on a CPU or an accelerator."""
