"""Read-only views of a run for people and programs: its status, its tasks and its drawing. Begin with `run_view.py`."""
