"""The records of durable work (`transcript.py`), in the step store and in files.

`aip/orchestration/stored_runs` reads them for display.
"""
