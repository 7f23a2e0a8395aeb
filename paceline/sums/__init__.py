"""The gradient sum between machines, with its buckets, codecs and error feedback."""
