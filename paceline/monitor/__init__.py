"""Show a run, from the event logs in its folder.

1. `live/` is the display of the command that runs it.
2. `watch/` is `paceline watch`: in a terminal, in a browser, and for Prometheus.
3. `report/` is `paceline show` and the result of `paceline compare`.
4. `trackers/` forwards the events to TensorBoard, MLflow and Weights & Biases.
"""
