"""The event logs of a run's processes, and the measurements that they record."""
