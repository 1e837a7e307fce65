"""Traces of runs, OpenTelemetry, and metrics.

Begin with `trace.py`, which builds the trace of a run; `otel.py` exports it. `metrics.py` lists every metric.
"""
