"""Finds what a person was asked in a past approval or question. The audit log has only the digest of that request.

    asked by           the request is stored in                              for how long
    a task of a run    the run's journal                                     as long as the run is kept
    a message          the message's state (`aip.messaging.states.Decided`)  up to seven days after the message ends
    an older message   the message's transcripts (approvals only)            as long as the plan keeps transcripts

A request is matched by its digest, so that another call's arguments are never shown in its place. These functions block.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from functools import cache

from aip.actors.records.run_spec import folder

from ...errors import NotFound
from ...messaging.states import Decided
from ...orchestration.machine import run_events as ev
from ...orchestration.stored_runs.transcript_reader import LISTED_MAX
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...orchestration.views.stored_journal import events_in
from ...runtime.guard.approval import DIGEST_CHARS
from ...runtime.guard.waiting import waits_in
from ...runtime.transcripts.transcript import Outcome, StepEnded, decode_entry
from ...runtime.waits import ApprovalWait, WaitRequest
from ...storage.settings import Home


class RunRequests:
    """Reads the requests of runs. An instance reads each run's journal once, so create one per HTTP request."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._gate_events = cache(self._read)

    def decided(self, run: str, gate: str, digest: str, until_s: float) -> Decided | None:
        """Return the approval request or question of the task named `gate`, or None if none is found.

        The task may have been decided several times. The last decision up to the time `until_s` counts. `digest` is the
        request's digest from the audit entry. It is empty for a question, whose audit entry has no digest.
        """
        request, decided = None, None
        for event in self._gate_events(run):
            if isinstance(event, ev.ApprovalAsked) and event.gate == gate:
                request = event.asked
            elif isinstance(event, ev.GateOpened) and event.task == gate and not (request and request.run):
                hashed = hashlib.sha256(event.question.encode()).hexdigest()[:DIGEST_CHARS]
                request = WaitRequest(run="", digest=hashed, question=event.question, approvers=())
            elif isinstance(event, ev.GateDecided) and event.task == gate and event.at_s <= until_s:
                # `event.answer` is an answer only if the request has a schema. Otherwise it holds corrected arguments.
                answer = event.answer if request and request.schema is not None else None
                decided = (
                    Decided(request, answer or b"") if request and digest in ("", request.digest) else decided
                )
        return decided

    def has_asked(self, run: str, digest: str) -> bool:
        events = self._gate_events(run)
        return any(isinstance(event, ev.ApprovalAsked) and event.asked.digest == digest for event in events)

    def _read(self, run: str) -> list[ev.AnyEvent]:
        with suppress(NotFound, FileNotFoundError):  # The run may have been removed meanwhile.
            events = events_in(folder(self._home, run))
            return [
                event
                for event in events
                if isinstance(event, ev.ApprovalAsked | ev.GateOpened | ev.GateDecided)
            ]
        return []


def in_transcripts(home: Home, tenant: str, message: str, digest: str) -> tuple[Decided | None, bool]:
    """Find the approval request with this `digest` in the transcripts of `message`.

    Returns the request or None, and whether the message must be treated as part of a private conversation.
    """
    reader = transcript_reader(home, None)
    rows = reader.transcripts(message=message, limit=LISTED_MAX)["transcripts"]
    for log in filter(None, (reader.log(row["id"]) for row in rows)):
        for entry in map(decode_entry, log.entries) if log.work.tenant == tenant else ():
            if isinstance(entry, StepEnded | Outcome) and entry.error:
                for request in waits_in(entry.error):
                    if request.digest == digest and isinstance(request, ApprovalWait):
                        return Decided(request), any(row["is_private"] for row in rows)
    return None, True
