"""`paceline watch`: read a live or finished run, diagnose its bottleneck, and display it."""
