"""Planning for heterogeneous clusters: divide examples or layers among several device types."""
