"""Durable execution: records the steps of an attempt and replays them in order. Start reading at `recorder.py`."""
