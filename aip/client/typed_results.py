"""Converts agents' answers and runs' outputs to the caller's own types, and checks the objects that the caller sends."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ..errors import AgentFailed, Cancelled, ErrorRecord, Refused, from_record
from ..runtime import codec


def converter(kind: Any, source: str, *, is_json: bool = False) -> Callable[[Any], Any]:
    """Return `result_types.reader`, or without a type a function that leaves the result as it is."""
    if kind is None:
        return lambda value: value
    from ..runtime.transcripts.result_types import reader

    return reader(kind, source, is_json=is_json)


def check_sent(value: Any) -> None:
    """Raise `InvalidPayload` for an object in a message that plain data cannot carry."""
    if codec.has_objects(value):
        from ..runtime.transcripts import message_values

        message_values.check_sent(value)


def outputs_of(run: str, view: Mapping[str, Any]) -> Any:
    """Return the outputs in a run's last view. Raises the run's error, or `Refused` if the run waits for an approval."""
    state = view["state"]
    if state == "succeeded":
        return view["outputs"]
    failed = [task["error"] for task in view["tasks"].values() if task.get("error")]
    # A held run goes on, so the error of one of its tasks, such as an earlier denial, is not its outcome.
    error = view.get("error") or (failed[0] if failed and state != "held" else None)
    if error is not None:
        fields = {field: error[field] for field in ErrorRecord.__struct_fields__ if field in error}
        raise from_record(ErrorRecord(**fields))
    if state == "held":
        raise Refused(
            f"run {run} waits for a person's approval", hint=f"to approve it, run: aip approve {run}"
        )
    if state == "cancelled":
        raise Cancelled(f"run {run} was cancelled")
    raise AgentFailed(f"run {run} has no outputs: its state is {state}")
