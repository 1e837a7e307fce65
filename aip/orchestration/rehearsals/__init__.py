"""Rehearsals run recorded turns again with changed code, in a sandbox, and compare the results with the records.

docs/guides/rehearsals.md is the guide. This package is the pure part. A rehearsal passes these modules in order:

    aip/cli/rehearse.py             the command; `Platform.rehearse` and `aip/gateway/transcript_routes.py` also start one
    aip/client/deployment           `rehearsal.py` makes a run whose items are transcripts, and later reads its cases
    actors/cell/rehearsal           replays each turn in a sandbox, without any effects (`aip/compute/sandbox/playback.py`)
    recorded_turn.py                a transcript as calls, verdicts and an outcome
    call_arguments.py               whether two calls have the same arguments
    turn_changes.py                 the differences between two executions of one turn
    reporting.py                    the report of all cases, its noise and its thresholds

The types of cases and reports are in `aip/results`, with all other public results.
"""

from .reporting import report, violations

__all__ = ["report", "violations"]
