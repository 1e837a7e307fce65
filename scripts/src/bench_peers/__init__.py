"""Other systems, each measured by a script that runs in an environment of its own (`bench_rows/peers.py`)."""
