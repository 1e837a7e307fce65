"""The stored state of agents: checkpoints, incarnations, effects and versions. Start reading at `checkpoint.py`."""
