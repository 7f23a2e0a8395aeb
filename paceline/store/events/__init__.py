"""The event logs of a run's processes, and the measurements that they record.

`event_log.py` writes the logs. `event_types.py` declares the events, `reader.py` reads them, and `totals.py` adds them
up.
"""
