"""Lists the work that waits for a person or an event: defines the kinds of waits, their rows, and pagination.

    kind       the work waits for                               form of its id
    approval   a person to approve, edit or deny a call         RUN/TASK, MESSAGE/DIGEST
    question   a person to answer, or to decline                RUN/TASK, MESSAGE/QUESTION
    login      a person to log in; it is listed as a question   as for a question
    event      the delivery of an external event                RUN/TASK, MESSAGE/…
    doubt      a person to state an effect's unknown outcome    e-…
    budget     `aip resume` with a larger budget                RUN
    failed     a person to retry or dismiss failed messages     failed:CAUSE:AGENT
    stalled    the end of an outage or a similar obstacle       stalled:CAUSE:AGENT
    restored   a person to release, cancel or resolve it,       WORK/restored
               after a backup was restored
    failed_run, abandoned, dropped
               a person to continue or dismiss it               RUN, c-…, t-…
               (`aip/runtime/stranded.py`)
    failing_update   a person to roll it back or dismiss it     u-…

    kind              if nothing ends the wait
    approval          the call is denied when the approval expires; in a message, by default after seven days
    question, login   a waiting message expires after seven days
    event             the work gets `EventTimeout` at its deadline
    budget            the wait ends when the budget's period ends
    failed            the messages are deleted after 30 days
    stalled           the work fails after seven days
    doubt, restored   the work waits indefinitely, and so do dropped times
    failed_run, abandoned   the row is deleted after 30 days

Runs and the broker use `waits_in` to read a wait from an attempt's error, `transitions.py` to end the wait, and `row_of` to
show it. The inbox, `aip approve` and the receivers of notifications all read these rows.

A list shows the reader's own rows first, and is then sorted oldest first. A page begins after the `cursor` of the previous
page's last row.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Literal, cast, get_origin, get_type_hints
from urllib.parse import quote, unquote

import msgspec

from ...base.ids import as_written, levels_below, name_in_plan, plain_type, served_parts
from ...base.principals import any_user_like, is_same
from ...errors import ErrorRecord, InputNeeded, UsageError, from_record
from ..failure_selection import failure_id
from ..waits import (
    DIVERGED,
    HELD_KEY,
    RETRIED_BY_RELEASE,
    AnyWait,
    ExternalEventWait,
    LoginWait,
    QuestionWait,
    WaitRequest,
    arguments_digest,
    records,
    wait_in,
)
from .approvers import excluded_from_gate
from .conversations import conversation_owner
from .question import LOGIN_FIELD, questions_in
from .totals import total_rows
from .transitions import TRANSITIONS

if TYPE_CHECKING:
    from ...results.approvals import (
        ApprovalRow,
        BudgetRow,
        BudgetStatus,
        DoubtRow,
        FailedRow,
        StrandedRow,
        WaitPage,
    )
    from ...results.messages import FailureRow
    from ...results.runs import RunRow
    from ..stranded import Stranded

KINDS = tuple(TRANSITIONS)
# The kinds of wait that are listed unless the query names others.
USUAL = ("approval", "question", "login", "doubt", "budget", "restored")
# The kinds that `failed` adds to a query. They come last in a list.
FAILED = ("failed", "stalled", "failed_run", "abandoned", "dropped", "failing_update")
PAGE_MAX = 10_000
FILES_MAX = 100  # The maximum number of file links in one row.

Place = tuple[int, float, str]
# Tests whether the reader is an approver, given the project, the approvers and whether the wait is for a call.
IsApprover = Callable[[str, Sequence[str], bool], bool]


class Reader(msgspec.Struct, frozen=True):
    """The person who lists waits, and what they may see.

    A reader always sees their own waits. `sees` selects which others they see: `all`, `shared` (those outside other people's
    conversations), `conversations` (those in their own conversations), or `none`. A `project` of None means all projects.
    """

    person: str
    role: str = ""
    project: str | None = None
    sees: Literal["all", "shared", "conversations", "none"] = "all"
    may_decide: bool = True
    scopes: tuple[str, ...] = ("runs", "agents")


class WaitQuery(msgspec.Struct, frozen=True):
    """A filter for a list of waits. `id` is a row id or a message id. Unless `all` is set, only the reader's rows match."""

    all: bool = False
    kinds: tuple[str, ...] = USUAL
    agent: str = ""
    id: str = ""
    after: str = ""
    limit: int = PAGE_MAX

    @classmethod
    def of(cls, kinds: Iterable[str] = (), *, failed: bool = False, **more: Any) -> WaitQuery:
        """Build a query from validated values. Raises `UsageError`."""
        wanted = {*([kinds] if isinstance(kinds, str) else kinds)}
        if unknown := sorted(wanted.difference(KINDS)):
            raise UsageError(f"there is no kind {unknown[0][:40]!r}", hint=f"use one of {', '.join(KINDS)}")
        wanted = (wanted or {*USUAL}) | ({*FAILED} if failed else set())
        query = cls(kinds=tuple(sorted(wanted | ({"login"} if "question" in wanted else set()))), **more)
        if query.limit < 0:
            raise UsageError(f"the limit must not be negative: {query.limit}")
        query.start()
        return query

    def start(self) -> Place:
        """Return the sort position after which the page begins."""
        if not self.after:
            return -1, 0.0, ""
        with suppress(ValueError):
            rank, since_s, id = unquote(self.after).split("~", 2)
            if math.isfinite(float(since_s)):
                return int(rank), float(since_s), id
        raise UsageError(
            f"not a cursor of this list: {self.after[:80]!r}", hint="use the cursor of the previous page"
        )

    def takes(self, kind: str, agent: str) -> bool:
        """Return whether the query matches this kind and agent. The query may name the agent with or without its plan.

        For failed and stalled messages it may also name only the service, as `failed_messages` allows.
        """
        if kind not in self.kinds or self.agent in ("", agent, agent.partition(".")[2]):
            return kind in self.kinds
        return kind in ("failed", "stalled") and agent.startswith(f"{self.agent}.")

    def fits(self, row: ApprovalRow) -> bool:
        is_named = not self.id or self.id in (row["id"], row["message"])
        return is_named and (self.all or row["mine"]) and self.takes(kind_of(row), agent_of(row))


def kind_of(row: Mapping[str, Any]) -> str:
    """Return a row's kind, reporting "login" for a question that requests a login."""
    return "login" if row["kind"] == "question" and LOGIN_FIELD in (row["schema"] or ()) else str(row["kind"])


def agent_of(row: Mapping[str, Any]) -> str:
    """Return the name of a row's agent without its key, which may contain user data."""
    return str(
        row["failure"]["agent"] if "failure" in row else row["agent"].partition("/")[0] or row["worker"]
    )


def place_of(row: ApprovalRow) -> Place:
    return 2 if row["kind"] in FAILED else int(not row["mine"]), row["since_s"] or 0.0, row["id"]


def cursor(row: ApprovalRow) -> str:
    return quote("{}~{!r}~{}".format(*place_of(row)), safe="/:")


def page(query: WaitQuery, rows: Iterable[ApprovalRow], *pages: WaitPage) -> WaitPage:
    """Build one page of results from `rows`, merged with the `pages` that other processes built for the same query."""
    fitting, start = list(filter(query.fits, rows)), query.start()
    remaining = [row for row in fitting if place_of(row) > start] + [
        row for part in pages for row in part["rows"]
    ]
    listed = sorted(remaining, key=place_of)[: query.limit]
    has_more = len(remaining) > len(listed) or any(part["next"] for part in pages)
    total = len(fitting) + sum(part["total"] for part in pages)
    return {"rows": listed, "total": total, "next": cursor(listed[-1]) if has_more and listed else ""}


# From errors ------------------------------------------------------------------------------------------------------------


def waits_in(error: ErrorRecord, run: str | None = None) -> Iterator[AnyWait]:
    """Yield each wait that an attempt's error contains. If `run` is given, approvals for other runs are omitted."""
    for record in records(error):
        if wait := wait_in(record, run):
            yield wait
        for question in questions_in(from_record(record)) if record.code == InputNeeded.code else ():
            schema = question.schema if question.kind == "question" else {}
            kind = LoginWait if LOGIN_FIELD in schema else QuestionWait
            yield kind(run=run or "", digest=question.id, question=question.text, approvers=(), schema=schema)


def shown(wait: AnyWait | WaitRequest) -> dict[str, Any]:
    """Return what a list shows of an event or an approval: the event's name, or the call and the non-empty `ApprovalDetails`."""
    from ...results.approvals import ApprovalDetails  # Imported here because most commands show no wait.

    if not isinstance(wait, WaitRequest):
        return {"event": wait.event} if isinstance(wait, ExternalEventWait) else {}
    try:
        arguments = wait.arguments
    except ValueError, RecursionError:  # Malformed arguments from one agent must not break the whole list.
        arguments = "".join(wait.pieces)
    call = {"agent": wait.agent, "capability": wait.capability, "arguments": arguments} if wait.agent else {}
    values = msgspec.structs.asdict(wait) | {"correctable": bool(wait.call), "totals": total_rows(wait)}
    values["fixed"] = list(wait.fixed)
    values["effect_key"] = f"{wait.capability}:{wait.key}" if wait.capability and wait.key else wait.key
    values["request_digest"] = request_digest(wait, arguments)
    return call | {name: values[name] for name in ApprovalDetails.__annotations__ if values[name]}


def request_digest(wait: WaitRequest, arguments: Any) -> str:
    """Return the digest of a request's call, a slash, and the digest of its agent's key if it has one. A gate has no digest."""
    if not wait.agent:  # The policy's own request has its agent, call and arguments only in its question.
        return f"{arguments_digest(wait.question)}/" if wait.key else ""
    name, _, key = wait.agent.partition("/")
    key = next(iter(served_parts(wait.address)[2]), key)
    is_keyless = not key or conversation_owner(f"/{key}") or levels_below(wait.address) is not None
    return f"{arguments_digest([name, wait.capability, arguments])}/{'' if is_keyless else arguments_digest(key)}"


# Rows -------------------------------------------------------------------------------------------------------------------


def row_of(id: str, kind: str, known: Mapping[str, Any]) -> ApprovalRow:
    """Build a row with each key of `ApprovalRow`. A key that `known` lacks gets the empty value of its type."""
    row = {name: known[name] if name in known else empty() for name, empty in _empty_values().items()}
    if agent := row[
        "agent"
    ]:  # Cut the call and its arguments from the question's text; the row has fields for both.
        row["question"] = row["question"].partition(f" {agent.partition('/')[0]}.{row['capability']} with ")[
            0
        ]
    derived = {
        "approvers": list(row["approvers"]),
        "files": _links(row["arguments"]),
        "name": known.get("event", ""),
    }
    return cast("ApprovalRow", row | derived | {"id": id, "kind": kind})


@cache
def _empty_values() -> dict[str, Callable[[], Any]]:
    from ...results.approvals import ApprovalRow

    kinds = {name: get_origin(hint) or hint for name, hint in get_type_hints(ApprovalRow).items()}
    return {name: kind if kind in (str, bool, int, list) else type(None) for name, kind in kinds.items()}


def _links(arguments: Any) -> list[str]:
    if arguments is None:
        return []
    from ...file import LINK

    return list(dict.fromkeys(link[0] for link in LINK.finditer(json.dumps(arguments, ensure_ascii=False))))[
        :FILES_MAX
    ]


def of_gate(run: str, gate: Mapping[str, Any]) -> ApprovalRow:
    """Build the row of the list of waits for one waiting task of `run`. `gate` is that task's entry in the run's status."""
    if "doubt" in gate:
        return row_of(gate["doubt"], "doubt", {**gate, "run": run})
    kind = "event" if "event" in gate else "question" if "schema" in gate else "approval"
    return row_of(f"{run}/{gate['task']}", kind, {**gate, "run": run})


def of_run(
    run: RunRow,
    by: str,
    check_for: Callable[[str], IsApprover],
    budgets: Sequence[BudgetStatus],
    is_owner: bool = False,
) -> Iterator[ApprovalRow]:
    """Yield the rows of a run. `check_for` returns the check for the requests of one person, as `any_user_like` names them."""
    project = run["project"] or ""
    about = {
        "run": run["run"],
        "plan": run["plan"],
        "project": project,
        "requested_by": run["submitted_by"],
        "since_s": run["accepted_at_s"],
    }
    for gate in run["gates"]:
        requester = gate.get("excluded") or gate.get("requester") or run["submitted_by"]
        is_mine = "event" not in gate and check_for(any_user_like(requester))(
            project, tuple(gate["approvers"]), bool(gate.get("agent"))
        )
        yield of_gate(
            run["run"],
            {**gate, **about, "mine": is_mine and not is_same(excluded_from_gate(gate, is_owner), by)},
        )

    def budget_row(question: str, status: BudgetStatus | None = None) -> BudgetRow:
        row = row_of(run["run"], "budget", {**about, "question": question, "mine": True})
        return {**row, "usd_micro": run["usd_micro"], "usd_micro_max": run["usd_micro_max"], "status": status}

    states = ("spent",) if run["out_of_budget"] else () if run["tasks"] else ("spent", "low")
    low = [budget for budget in budgets if budget["run"] == run["run"] and budget["state"] in states]
    for budget in low:
        yield budget_row(run["reason"] if run["out_of_budget"] else budget_warning(budget), budget)
    if run["out_of_budget"] and not low:
        yield budget_row(run["reason"])


def budget_warning(status: BudgetStatus) -> str:
    from ...base.formats.amounts import dollars, figure, unit_name

    def amount(of: int) -> str:
        return dollars(round(of, -4) or of) if name.endswith("usd_micro") else figure(name, of)

    name, people, is_spent = status["budget"], status["people"], status["state"] == "spent"
    limit, budget = amount(status["limit"]), f"The budget {unit_name(name)} of {status['plan']}"
    if people is not None:
        whom = "1 person" if people == 1 else f"{people:,} people"
        return f"{budget} ({limit}) {'refuses the calls of' if is_spent else 'is nearly spent for'} {whom}."
    state = "has too little left, and refuses calls" if is_spent else "is nearly spent"
    return f"{budget} {state}: {amount(status['spent'] or 0)} of {limit}."


def of_doubt(doubt: Any, work: Mapping[str, Any], is_mine: bool) -> DoubtRow:
    """Build the row for an effect in doubt. `work` holds the fields of the run or message that waits for it."""
    # The arguments of a conversation's effect are shown only to the people who may resolve it.
    given = doubt.given if is_mine or not doubt.is_private else ""
    root, task = f"{doubt.work}/".split("/")[:2]
    run, message = ("", root) if root.startswith("m-") else (root, "")
    known = {
        **work,
        "message": work.get("message", message),
        "task": work.get("task", task),
        "is_private": work.get("is_private") or doubt.is_private,
        "question": f"Work is held: {doubt.why}."
        if doubt.id.startswith(HELD_KEY)
        else f"Did {doubt.effect} happen? Its outcome is not known: {doubt.why}",
        "agent": name_in_plan(doubt.agent)
        or as_written(f"{plain_type(doubt.agent)}/{doubt.agent.partition('/')[2]}"),
        "capability": doubt.effect,
        "arguments": parsed_arguments(doubt.says or given),
        "schema": doubt.gives,
        "approvers": doubt.approvers,
        "run": work.get("run") or run or doubt.run,
        "expires_at_s": None,
        "project": doubt.project,
        "requested_by": doubt.person or work.get("requested_by", ""),
        "since_s": doubt.at,
        "mine": is_mine,
    }
    return {
        **row_of(doubt.id, "doubt", known),
        "key": doubt.key,
        "effect_arguments": parsed_arguments(given or doubt.says),
    }


def parsed_arguments(says: str) -> Any:
    """Return the value of a JSON text. A connector's description and a text that was cut stay texts."""
    with suppress(ValueError, RecursionError):
        return json.loads(says)
    return says or None


def of_failure(failure: FailureRow) -> FailedRow:
    kind, count = failure["kind"], failure["count"]
    messages = "1 message" if count == 1 else f"{count:,} messages"
    retried = f"{RETRIED_BY_RELEASE} " * (failure["cause"] == DIVERGED)
    known = {
        "question": f"{messages} to {failure['agent']} {kind} ({failure['cause']}). {retried}{failure['error']}".strip(),
        "expires_at_s": failure["expires_at"],
        "project": failure["project"],
        "since_s": failure["first_at"],
        "mine": True,
    }
    return {**row_of(failure_id(failure), kind, known), "failure": failure}


def of_stranded(work: Stranded, is_mine: bool) -> StrandedRow:
    known = {
        name: getattr(work, name)
        for name in ("agent", "capability", "run", "plan", "message", "project", "since_s")
    }
    known |= {
        "arguments": parsed_arguments(work.says),
        "requested_by": work.person,
        "mine": is_mine,
        "event": work.name,
    }
    known |= {"task": ", ".join(work.tasks), "is_private": bool(work.owners), "expires_at_s": None}
    return {
        **row_of(work.id, work.kind, known),
        "question": work.text(),
        "cause": work.cause,
        "key": work.key,
        "not_undone": list(work.not_undone),
        "count": work.dropped.count if work.dropped else 1,
        "times": list(work.dropped.times) if work.dropped else [],
    }
