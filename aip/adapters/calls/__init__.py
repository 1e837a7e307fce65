"""Guards, limits and records the calls of any framework within a turn. Begin with `turn_limits.py`."""
