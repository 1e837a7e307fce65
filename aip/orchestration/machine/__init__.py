"""The state machine that executes a plan. Begin with `run.py`; `run_driver.py` connects it to its journal."""
