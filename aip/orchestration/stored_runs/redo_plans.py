"""Finds the transcripts of unfinished messages and tasks, and plans their redo (`runtime/durable/redo.py`). It only reads."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from ...base.ids import CALLER, type_of, unversioned
from ...migrations.transcripts import decode_entries
from ...runtime.durable.redo import NoSuchStep, Order, Plan, Planner, Recorded
from ...runtime.transcripts.step_log import Log
from ...runtime.transcripts.transcript import Redo, Step, Transcript, Work
from .transcript_reader import TranscriptReader
from .transcript_tree import ids_of_call

if TYPE_CHECKING:
    from ...results.messages import MessageView


class RedoPlans:
    """`manifests` has the manifests of the deployed types by their names, the oldest first."""

    def __init__(
        self, reader: TranscriptReader, order: Order, manifests: Mapping[str, Mapping[str, Any]]
    ) -> None:
        self._reader = reader
        self._manifests = {unversioned(name): manifest for name, manifest in manifests.items()} | {
            **manifests
        }
        self._planner = Planner(order, time.time(), self._callee_of, self._is_effect)

    def of_messages(self, messages: Sequence[MessageView]) -> dict[str, str]:
        """Return the id of each message's transcript. A callee's has the message's label too, but has ended earlier."""
        wanted, found = {message["message"]: message["capability"] for message in messages}, dict[str, str]()
        since_s = min((message["accepted_at"] for message in messages), default=0.0)
        for log in takewhile(lambda _: len(found) < len(wanted), self._reader.newest(since_s=since_s)):
            work, id = log.work, log.work.labels.get("message", "")
            if (
                id in wanted
                and work.capability in (wanted[id], f"{wanted[id]}_stream")
                and _is_outermost(work)
            ):
                found.setdefault(id, work.id)
        return found

    def of_task(self, run: str, task: str) -> dict[str, str]:
        """Return the id of the transcript of each unfinished item of a task, by `RUN/TASK/ITEM`."""
        latest: dict[str, Log] = {}
        for log in self._reader.newest(run=run):
            item = log.work.labels.get("attempt", "").rpartition("/")[0]
            if item.rpartition("/")[0] == f"{run}/{task}" and _is_outermost(log.work):
                latest.setdefault(item, log)
        return {item: log.work.id for item, log in sorted(latest.items()) if log.state != "succeeded"}

    def plan(self, transcript: str | None) -> Plan:
        """Raises `NoSuchStep`, or `UsageError` if the work cannot be redone from the step."""
        if (recorded := self._recorded([transcript] if transcript else ())) is None:
            raise NoSuchStep(
                "the work has no recorded steps",
                hint="only durable work that has begun can be redone; for a child plan, name the task in its own run",
            )
        return self._planner.plan(recorded)

    def _callee_of(self, work: Work, step: Step) -> Recorded | None:
        return self._recorded(ids_of_call(work, step.begun))

    def _recorded(self, ids: Iterable[str]) -> Recorded | None:
        log = next(filter(None, map(self._reader.as_stored, ids)), None)
        if log is None or log.is_erased:
            return None
        entries = list(decode_entries(log.entries, log.work.idempotency_key))
        # A redo that no attempt has followed may have been cut off. Planning it anew lets its command be repeated.
        while entries and isinstance(entries[-1], Redo):
            entries.pop()
        is_effect = self._is_effect(log.work.agent, log.work.capability) is not False
        return Recorded(log.work, log.count, Transcript(entries), is_effect)

    def _is_effect(self, agent: str, capability: str) -> bool | None:
        manifest = self._manifests.get(kind := type_of(agent)) or self._manifests.get(unversioned(kind), {})
        declared = manifest.get("capabilities", {}).get(capability)
        return None if declared is None else bool(declared.get("effect"))


def _is_outermost(work: Work) -> bool:
    return not work.is_nested and CALLER not in work.labels
