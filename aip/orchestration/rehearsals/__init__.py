"""Rehearsals run recorded turns again with changed code, in a sandbox, and compare the results with the records.

docs/guides/debugging.md is the guide. This package holds the logic that does no I/O. A rehearsal uses these modules in order:

    aip/cli/rehearse.py             starts a rehearsal, as do `Platform.rehearse` and `aip/gateway/rest/transcript_routes.py`
    aip/client/deployment           `rehearsal.py` submits a run with one item per transcript, and later reads the results
    actors/cell/rehearsal           replays each turn in a sandbox, without any effects (`aip/compute/sandbox/playback.py`)
    recorded_turn.py                reads a transcript as calls, the guard's verdicts on them, and an outcome
    call_arguments.py               decides whether two calls have the same arguments
    turn_changes.py                 finds the differences between two executions of one turn
    reporting.py                    builds the report, discounts random variation, and checks thresholds

The result types are in `aip/results`, with all other public results.
"""

from .reporting import report, violations

__all__ = ["report", "violations"]
