"""The parameter server backend, `via = "servers"`."""
