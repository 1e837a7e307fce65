"""Past decisions and their receipts, read from the audit log.

A person reads their own decisions, and those of colleagues: the approvals and doubts that name the person as an approver too.
The audit log holds the arguments only of an effect in doubt. `decided_requests.py` reads other arguments, questions and answers
from the task or message.

An admin lists all other decisions of the project, without their comments. If such a decision belongs to a conversation, the admin
sees neither its details nor any corrected arguments.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from functools import cache
from typing import Any, TypedDict

from aip.actors.records.run_spec import ownership

from ...base.ids import name_in_plan, person_name, plain_type
from ...base.principals import is_of_other_application, is_same
from ...client.api.caller import Caller
from ...client.approvals import approver_check, is_of_message
from ...errors import NotFound, UsageError
from ...governance.audit.content import CONTENT
from ...governance.audit.entry_fields import detail_of, tenant_of, text_of
from ...governance.audit.erasure import Disclosure
from ...governance.audit.index import LIMIT_MAX, AuditIndex, Query
from ...governance.audit.segments import log_path
from ...governance.audit.signed_log import SignedLog, verifiers
from ...governance.audit_export import receipt
from ...governance.audit_export.receipt import DECIDED, VOID, Entry
from ...governance.projects import Role
from ...messaging.states import Decided
from ...orchestration.machine.run_tasks import QUESTION_SUFFIX
from ...runtime import codec
from ...runtime.guard.approval import asked_again
from ...runtime.guard.waiting import parsed_arguments, row_of, shown
from ...runtime.waits import DOUBT
from ...storage.settings import Home
from .decided_requests import RunRequests

LISTED = 50
LISTED_MAX = 500
EXAMINED = 1_000  # The number of audit entries fetched per query of the audit index.
# A page ends after this many audit entries were examined, even if it is not full. The next page continues from there.
EXAMINED_MAX = 20_000
# The kind of audit entry for an answer to a run's question. A decision on a run's approval is logged twice: under this kind and
# under `DECIDED`.
ANSWERED = "run.decide"
OF_MESSAGE = "question.answered"
RESOLVED, RESOLUTION_VOID = "effect.resolved", "effect.resolution_void"
ASKED = DECIDED, ANSWERED, OF_MESSAGE

_CURSOR = re.compile(r"([0-9]{1,12}\.[0-9]{1,20})-([0-9]{1,18})\Z")
_WORDS = {"approve": "approved", "deny": "denied"}


class DecisionRow(TypedDict):
    """One past decision.

    `decision` is `approved`, `denied`, `expired` or `correction refused` for an approval, `answered` or `declined` for a
    question, and `happened` or `did not happen` for an effect in doubt. `is_asked_again` says that an approval has not let
    its call run, since a rule's sum was higher than the approver had seen.
    """

    id: str
    kind: str
    decision: str
    at_s: float
    by: str
    requested_by: str
    agent: str
    capability: str
    rule: str
    is_corrected: bool
    is_asked_again: bool
    correction: str
    comment: str
    has_receipt: bool


class DecisionDetail(DecisionRow):
    """A past decision with its request. `arguments` are the original ones, before any correction.

    `record` is `kept`, or the reason why the request is missing: `expired`, `erased`, `private`, or `sealed` (the decryption
    key is unavailable).
    """

    record: str
    question: str
    arguments: Any
    answer: Any


class Decisions:
    """Reads the past decisions that a caller may see. Create an instance per request. Its methods block."""

    def __init__(self, home: Home, caller: Caller) -> None:
        self._home = home
        self._caller = caller
        self._disclosed = Disclosure.of(home)
        self._project_of_run = cache(self._project_of)
        self._is_approver = approver_check(home, caller.person, str(caller.role))
        self.requests = RunRequests(home)

    def page(self, limit: int, after: str, of_all: bool, person: str = "") -> tuple[list[Entry], str]:
        """Return the decrypted entries of a page, newest first, and the cursor of the next page ("" at the end).

        `person` selects the decisions on that person's requests.
        """
        if not 1 <= limit <= LISTED_MAX:
            raise UsageError(f"invalid limit {limit}: a page has 1 to {LISTED_MAX} decisions")
        place, rows = _place(after), dict[str, Entry]()
        with AuditIndex(self._home.audit) as index:
            index.catch_up()
            voids = index.search(Query(kinds=(VOID, RESOLUTION_VOID), limit=LIMIT_MAX)).entries
            for _ in range(EXAMINED_MAX // EXAMINED):
                until = math.nextafter(place[0], math.inf) if place[0] < math.inf else None
                page = index.search(Query(kinds=(*ASKED, RESOLVED), until=until, limit=EXAMINED))
                for entry in page.entries:
                    if (entry["at"], entry["index"]) >= place:
                        continue
                    is_wanted = not person or person_name(person) == person_name(text_of(entry, "person"))
                    if is_wanted and self._reads(entry, of_all) and not _is_void(entry, voids):
                        if len(rows) == limit:
                            return [*rows.values()], _cursor(place)
                        # After a crash an approval may have been decided again, and only the latest decision counts.
                        rows.setdefault(
                            str(detail_of(entry).get("approvals", entry["index"])), self._disclosed(entry)
                        )
                    place = entry["at"], entry["index"]
                if page.complete:
                    return [*rows.values()], ""
        return [*rows.values()], _cursor(place)

    def receipt(self, id: str) -> tuple[bytes, dict[str, Any]]:
        """Return the signed receipt of the decision `id` as bytes, and a dict of its verified contents. Raises `NotFound`."""
        with AuditIndex(self._home.audit) as index:
            index.catch_up()
            entries = index.search(Query(subject=id.partition("/")[0], kind=DECIDED, limit=LIMIT_MAX)).entries
        path = log_path(self._home.audit)
        log = SignedLog(path)
        # A retried task can be decided more than once. Take the newest decision, which comes first.
        last = next((entry for entry in entries if _id_of(self._disclosed(entry)) == id), None)
        if last is None or not self._reads(last, of_all=True):
            raise NotFound(f"you have no receipt for {id[:120]!r}", hint="see GET /v1/inbox/history")
        if last["index"] >= log.size:
            raise receipt.not_signed_yet(id)
        data = receipt.make(log, id, self._disclosed)
        return data, receipt.verify(data, verifiers(path))

    def entry(self, id: str) -> Entry:
        """Return the decrypted audit entry of the last decision or answer with this id. Raises `NotFound`."""
        with AuditIndex(self._home.audit) as index:
            index.catch_up()
            if id.startswith(DOUBT):  # The subject of its entry is the agent, which the id does not name.
                query = Query(kinds=(RESOLVED, RESOLUTION_VOID), limit=LIMIT_MAX)
            else:
                query = Query(subject=id.partition("/")[0], kinds=(*ASKED, VOID), limit=LIMIT_MAX)
            entries = index.search(query).entries
        voids = [entry for entry in entries if entry["kind"] in (VOID, RESOLUTION_VOID)]
        for entry in (entry for entry in entries if entry["kind"] not in (VOID, RESOLUTION_VOID)):
            is_named = _id_of(entry if entry["kind"] == RESOLVED else self._disclosed(entry)) == id
            if is_named and self._reads(entry, of_all=True) and not _is_void(entry, voids):
                return self._disclosed(entry)
        raise NotFound(f"you have no decision {id[:120]!r}", hint="GET /v1/inbox/history lists yours")

    def view(self, entry: Entry, found: Decided | None, is_private: bool) -> DecisionDetail:
        """Combine a decision's audit entry with its request, if that is still stored and the caller may read it."""
        row, content = self.row(entry), detail_of(entry).get(CONTENT)
        hidden: DecisionDetail = {
            **row,
            "record": "expired",
            "question": "",
            "arguments": None,
            "answer": None,
        }
        if content is not None:  # The `CONTENT` field remains only if the entry could not be decrypted.
            return {**hidden, "record": "erased" if content == "erased" else "sealed"}
        if found is None and "arguments" not in detail_of(entry):
            return hidden
        if is_private and not self._is_party(entry):
            return {**hidden, "record": "private"}
        if found is None:
            return {**hidden, "record": "kept", "arguments": parsed_arguments(text_of(entry, "arguments"))}
        request = row_of("", "", {**shown(found.asked), "question": found.asked.question})
        return {
            **hidden,
            "record": "kept",
            "question": request["question"],
            "arguments": request["arguments"],
            "answer": codec.as_json(codec.decode(found.answer)) if found.answer else None,
            "correction": _correction(entry),
        }

    def _reads(self, entry: Entry, of_all: bool) -> bool:
        caller, work = self._caller, entry["subject"]
        is_own = is_same(text_of(entry, "by"), caller.person)
        if not (is_own or (of_all and (caller.role is Role.ADMIN or self._is_party(entry)))):
            return False
        if entry["kind"] == ANSWERED and QUESTION_SUFFIX not in text_of(entry, "task"):
            return False
        is_of_run = entry["kind"] != RESOLVED and not is_of_message(work)
        if caller.scopes and ("runs" if is_of_run else "agents") not in caller.scopes:
            return False
        return (self._project_of_run(work) if is_of_run else tenant_of(entry)) == caller.project.tenant

    def _is_party(self, entry: Entry) -> bool:
        """Return whether the caller has made the decision, or was asked for it too."""
        caller = self._caller
        if is_same(text_of(entry, "by"), caller.person):
            return True
        # The entry of a run has only the one name under which the person has decided.
        approvers = tuple(detail_of(entry).get("approvers") or filter(None, [text_of(entry, "role")]))
        return (
            entry["kind"] in (DECIDED, RESOLVED)
            and caller.role.covers(Role.APPROVER if approvers else Role.OPERATOR)
            and not is_of_other_application(caller.person, text_of(entry, "person"))
            and self._is_approver(caller.project.tenant, approvers, False)
        )

    def _has_asked(self, entry: Entry, digest: str) -> bool:
        """Return whether the work of a decision has asked for an approval with this `digest`."""
        if not digest:
            return False
        if not is_of_message(entry["subject"]):
            return self.requests.has_asked(entry["subject"], digest)
        with AuditIndex(self._home.audit) as index:
            asked = index.search(Query(subject=entry["subject"], kind="approval.asked", limit=LIMIT_MAX))
        return any(text_of(self._disclosed(later), "digest") == digest for later in asked.entries)

    def _project_of(self, run: str) -> str | None:
        try:
            return ownership(self._home, run).project
        except NotFound:  # The run was deleted, and audit entries do not record a run's project.
            return None

    def row(self, entry: Entry) -> DecisionRow:
        """Describe a decrypted entry."""
        is_party, detail = self._is_party(entry), detail_of(entry)
        if entry["kind"] == RESOLVED:
            kind, agent = "doubt", entry["subject"]
            decision = "happened" if detail.get("happened") else "did not happen"
        elif entry["kind"] == ANSWERED:
            kind, agent = "question", ""
            decision = "answered" if detail.get("approve") else "declined"
        else:
            agent = text_of(entry, "agent")
            kind = "question" if entry["kind"] == OF_MESSAGE else "approval"
            decision = _WORDS.get(text_of(entry, "decision"), text_of(entry, "decision"))
        is_refused = self._has_asked(entry, text_of(entry, "reopened"))
        may_be_summed = decision == "approved" and text_of(entry, "rule")
        again = asked_again(text_of(entry, "digest")) if may_be_summed else ""
        return {
            "id": _id_of(entry),
            "kind": kind,
            "decision": "correction refused" if is_refused else decision,
            "at_s": entry["at"],
            "by": text_of(entry, "by"),
            "requested_by": text_of(entry, "person"),
            "agent": (name_in_plan(agent) or plain_type(agent)).partition("/")[0],
            "capability": text_of(entry, "capability") or text_of(entry, "effect") or text_of(entry, "task"),
            "rule": text_of(entry, "rule"),
            "is_corrected": bool(detail.get("is_corrected")),
            "is_asked_again": self._has_asked(entry, again),
            "correction": _correction(entry) if is_party else "",
            "comment": text_of(entry, "comment") if is_party else "",
            "has_receipt": entry["kind"] == DECIDED,
        }


def _id_of(entry: Entry) -> str:
    """Return the id under which the inbox has listed the request."""
    if entry["kind"] == RESOLVED:
        return text_of(entry, "doubt")
    return f"{entry['subject']}/{text_of(entry, 'task') or text_of(entry, 'digest') or entry['index']}"


def _correction(entry: Entry) -> str:
    """Return the call's arguments as the approver edited them, without the comment that the audit log appends."""
    return text_of(entry, "correction").removesuffix(f" ({text_of(entry, 'comment')})")


def _is_void(decision: Entry, voids: Iterable[Entry]) -> bool:
    """Return whether a later audit entry in `voids` cancels `decision`.

    That happens if the task or message ended while the decision was being recorded.
    """

    def about(entry: Entry) -> tuple[Any, ...]:
        return entry["subject"], *map(detail_of(entry).get, ("approvals", "doubt", "by"))

    return any(void["index"] > decision["index"] and about(void) == about(decision) for void in voids)


def _cursor(place: tuple[float, int]) -> str:
    return f"{float(place[0])!r}-{place[1]}"


def _place(cursor: str) -> tuple[float, int]:
    if not cursor:
        return math.inf, 0
    if not (match := _CURSOR.match(cursor)):
        raise UsageError(
            f"invalid cursor for the list of decisions: {cursor[:80]!r}",
            hint="use the value of the previous response's AIP-Next header",
        )
    return float(match[1]), int(match[2])
