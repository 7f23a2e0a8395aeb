"""Run jobs on real processes. Top to bottom: compare, api, launch, process, server, then script and cluster."""
