"""The request behind a past decision, from the records of its work. The audit log has only its digest.

    work             record                                              kept
    a task, a gate   the run's journal                                   as long as the run
    a message        its progress (`aip.messaging.states.Decided`)       up to seven days after its end
                     then, for an approval, its transcripts              as its plan says

A request is found by its digest, so that the arguments of another call are never shown in its place. These functions block.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress

from aip.actors.records.run_spec import folder

from ..errors import NotFound
from ..messaging.states import Decided
from ..orchestration import run_events as ev
from ..orchestration.stored_journal import events_in
from ..orchestration.stored_runs.transcript_reader import LISTED_MAX
from ..orchestration.stored_runs.transcripts import transcript_reader
from ..runtime.guard.approval import DIGEST_CHARS
from ..runtime.guard.waiting import asked_in
from ..runtime.transcripts.transcript import Outcome, StepEnded, decode_entry
from ..runtime.waits import Asked
from ..storage.settings import Home


def of_run(home: Home, run: str, gate: str, digest: str, until_s: float) -> Decided | None:
    """The last decision of a gate up to a time. The entry of an answer has no `digest`."""
    asked, found = None, None
    with suppress(NotFound, FileNotFoundError):  # It was removed meanwhile.
        for event in events_in(folder(home, run)):
            if isinstance(event, ev.ApprovalAsked) and event.gate == gate:
                asked = event.asked
            elif isinstance(event, ev.GateOpened) and event.task == gate and not (asked and asked.run):
                own = hashlib.sha256(event.question.encode()).hexdigest()[:DIGEST_CHARS]
                asked = Asked(run="", digest=own, question=event.question, approvers=())
            elif isinstance(event, ev.GateDecided) and event.task == gate and event.at_s <= until_s:
                answer = event.answer if asked and asked.schema is not None else None  # Else a correction.
                found = Decided(asked, answer or b"") if asked and digest in ("", asked.digest) else found
    return found


def in_transcripts(home: Home, tenant: str, message: str, digest: str) -> tuple[Decided | None, bool]:
    """An approval that durable work has asked for, and whether that work is of a conversation."""
    reader = transcript_reader(home, None)
    rows = reader.transcripts(message=message, limit=LISTED_MAX)["transcripts"]
    for log in filter(None, (reader.log(row["id"]) for row in rows)):
        for entry in map(decode_entry, log.entries) if log.work.tenant == tenant else ():
            if isinstance(entry, StepEnded | Outcome) and entry.error:
                for asked in asked_in(entry.error):
                    if asked.digest == digest and asked.kind == "approval":
                        return Decided(asked), any(one["is_private"] for one in rows)
    return None, True
