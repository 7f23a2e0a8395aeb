"""`log_with`: forward the metrics in a run's event logs to an experiment tracker."""
