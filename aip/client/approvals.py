"""Lists all work that waits for people (`aip/runtime/guard/waiting.py`), and applies their decisions.

The work comes from the runs, the broker, the checkpoint shard and the orchestrator. The last three index their rows, and send
only those of the page (`aip/runtime/guard/row_index.py`). The runs that have not ended are all read.

One piece of work may need several approvals in turn, and each approval has its own id. A late or repeated decision therefore
has no effect.

The run or the broker checks the person's role when it applies a decision. A listed row's `mine` field says whether the person
would pass that check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any

import msgspec

from aip.actors.clients.shard import warn_of_doubts

from ..base.principals import application_of, is_of_other_application
from ..errors import AIPError, Denied, NotFound, UsageError
from ..governance.projects.sign_in import STAFF_SCOPE
from ..runtime.failure_selection import Selection
from ..runtime.guard.approvers import PENDING_HINT, approving_role, is_owner
from ..runtime.guard.restore_record import has_holds, hold_of_run, last_restore
from ..runtime.guard.row_index import gathered
from ..runtime.guard.totals import as_of_now, in_millionths
from ..runtime.guard.transitions import Decision, check_decidable, verdict_of
from ..runtime.guard.waiting import (
    PAGE_MAX,
    IsApprover,
    Reader,
    WaitQuery,
    of_doubt,
    of_failure,
    of_run,
    of_stranded,
    page,
)
from ..runtime.state.open_doubts import equal_groups, with_equal_requests
from ..runtime.waits import DOUBT, OPERATORS, RESTORED
from ..storage import stores
from ..storage.settings import Home

if TYPE_CHECKING:
    from ..results.approvals import (
        ApprovalRow,
        Decided,
        Resolved,
        WaitPage,
    )
    from .connection import Connection

Members = Mapping[str, Sequence[str]]


def is_of_message(id: str) -> bool:
    return id.startswith("m-")


def waiting(platform: Connection, reader: Reader, query: WaitQuery) -> WaitPage:
    """Return one page of the waiting work that the reader may see."""
    is_member, kinds = reader.sees in ("all", "shared"), set(query.kinds)
    is_approver = approver_check(platform.home, reader.person, reader.role)
    of_messages, rows, pages = "agents" in reader.scopes, list["ApprovalRow"](), list["WaitPage"]()
    # An approver must ask for effects in doubt and for held work, since released programs put an approve button on each row of
    # the usual list. An application's console knows all kinds.
    is_named = len(kinds) == 1 or query.id.startswith(DOUBT) or STAFF_SCOPE in reader.scopes
    asked_for = kinds if reader.role == "approver" and is_named else set()
    has_doubts = of_messages and "doubt" in (kinds if is_member else asked_for) and reader.may_decide
    if "runs" in reader.scopes and reader.sees != "conversations" and not is_of_message(query.id):
        rows = _of_runs(
            platform,
            reader,
            is_approver,
            has_budgets=is_member and "budget" in kinds,
            has_restored=RESTORED in kinds,
        )
    if of_messages and (in_messages := kinds & {"approval", "question", "login", "event", RESTORED}):
        pages.append(platform._waits(reader, msgspec.structs.replace(query, kinds=tuple(in_messages))))
    work = {row["id"]: row for row in rows if row["kind"] == "doubt"}
    rows = [
        row for row in rows if row["kind"] != "doubt" and (is_member or (row["mine"] and row["approvers"]))
    ]
    if has_doubts:
        pages += _of_doubts(platform, reader, query, is_approver, work)
    if of_messages and is_member and kinds & {"failed", "stalled"}:
        selection = (
            Selection()
            if reader.sees == "all"
            else Selection(person=reader.person, is_admin=reader.role == "admin")
        )
        rows += map(of_failure, platform._failures(selection, reader.project))
    is_restored = RESTORED in asked_for and has_holds(platform.home)
    if is_restored and not is_approver(
        reader.project or "", OPERATORS, False
    ):  # An operator has these rows already.
        pages.append(
            page(msgspec.structs.replace(query, all=True), _held_for_staff(platform, reader, query.id))
        )
    if kinds & {"failed_run", "abandoned", "dropped", "failing_update"}:
        pages.append(_of_stranded(platform, reader, query))
    result = page(query, rows if reader.may_decide else ({**row, "mine": False} for row in rows), *pages)
    rows = _with_current_totals(platform, reader.project, result["rows"])
    if reader.role != "user" and (groups := equal_groups(*rows)):
        of_broker = (
            platform.get(platform.broker.equal_requests(groups)) if stores.has_messages(platform.home) else []
        )
        rows = with_equal_requests(rows, of_broker, platform._run_list.unfinished(reader.project))
    if any(row["kind"] == "approval" for row in rows):
        platform.get(warn_of_doubts(platform.shard, rows, reader.person, reader.role))
    return {**result, "rows": rows}


def _of_doubts(
    platform: Connection,
    reader: Reader,
    query: WaitQuery,
    is_approver: IsApprover,
    of_runs: Mapping[str, ApprovalRow],
) -> Iterator[WaitPage]:
    """Yield the pages of effects in doubt that match `query`. `of_runs` has the rows of the tasks that wait for one."""
    shard, ids, work = platform.shard, [query.id], dict(of_runs)
    if is_of_message(query.id):
        if "/" in query.id:  # This is the id of an approval or a question.
            return
        wanted = WaitQuery(all=True, kinds=("doubt",), id=query.id)
        work = _by_doubt(platform._waits(Reader("aip", project=reader.project), wanted)["rows"])
        ids = [*{*work, *platform.get(shard.doubts_of(query.id))}]
    has_roles = ids and reader.role in ("approver", "operator")
    roles = platform.get(shard.doubt_roles(reader.project)) if has_roles else []
    held = [(project, names) for project, names in roles if is_approver(project, tuple(names), True)]
    for id in ids:
        wanted, owner = msgspec.structs.replace(query, id=id), _owner(platform.home, reader.role)
        read = partial(shard.doubt_page, reader, wanted, owner, held)
        found = platform.get(gathered(read, query.start(), query.limit + 1))
        if found.rows and not is_of_message(query.id) and stores.has_messages(platform.home):
            of_page = [doubt.id for _, doubt in found.rows]
            work |= _by_doubt(platform.get(platform.broker.in_doubt(of_page, reader.project)))
        rows = (of_doubt(doubt, work.get(doubt.id, {}), place[0] == 0) for place, doubt in found.rows)
        yield {**page(query, rows), "total": found.total}


def _by_doubt(rows: Iterable[ApprovalRow]) -> dict[str, ApprovalRow]:
    return {row["id"].rpartition("/")[2]: row for row in rows}


def _of_stranded(platform: Connection, reader: Reader, query: WaitQuery) -> WaitPage:
    from aip.actors.clients.stranded import find_stranded

    from ..runtime.guard.stranded_index import may_decide
    from . import stranded_work

    if query.agent:  # This filter may name a key or the runs of a plan, which the indexes do not know.
        chosen = stranded_work.rows(platform, reader, query.id, query.agent)
        return page(msgspec.structs.replace(query, agent=""), chosen)
    sources = platform.orchestrator, platform.shard, platform.broker
    found = platform.get(find_stranded(platform.home, *sources, reader, query, query.limit + 1))
    rows = [of_stranded(work, may_decide(reader, work)) for _, work in found.rows]
    restore = last_restore(platform.home)
    for row in rows:
        row["question"] = restore.warned(row["since_s"], row["question"])
    return {**page(query, rows), "total": found.total}


def _with_current_totals(
    platform: Connection, project: str | None, rows: list[ApprovalRow]
) -> list[ApprovalRow]:
    """Update each row's `totals`, the running sums that policy rules limit.

    Each entry of `totals` gets the sum's current value. It also gets the pending amount: what the other calls that await
    approval would add.
    """
    if not (periods := {total["key"]: total["period"] for row in rows for total in row.get("totals", ())}):
        return rows
    from ..governance.policy.rule_memory import Query, Sum, conversation_name
    from ..orchestration.stored_runs.listing import run_list

    wanted_sums = tuple(Sum(key, 0, period) for key, period in periods.items())
    query = Query(conversation_name("", ""), "", "", False, wanted_sums, (), ())
    parts = (
        platform.get(platform.broker.waiting_sums([*periods])) if stores.has_messages(platform.home) else []
    )
    for gate in (gate for run in run_list(platform).unfinished(project) for gate in run["gates"]):
        amounts = {total["key"]: in_millionths(total["amount"]) for total in gate.get("totals", ())}
        parts += [(key, 1, amount) for key, amount in amounts.items()]
    waiting: dict[str, tuple[int, int]] = {}
    for key, calls, amount in parts:
        before = waiting.get(key, (0, 0))
        waiting[key] = before[0] + calls, before[1] + amount
    # The sums are read last, so that they have a call which stops waiting and runs meanwhile.
    sums = platform.get(platform.rule_memory.recall(query)).totals
    return [as_of_now(row, sums, waiting) if row.get("totals") else row for row in rows]


def _of_runs(
    platform: Connection, reader: Reader, is_approver: IsApprover, *, has_budgets: bool, has_restored: bool
) -> list[ApprovalRow]:
    from ..orchestration.stored_runs.listing import run_list

    runs = run_list(platform).unfinished(reader.project)
    budgets = platform._budgets(reader.project) if runs and has_budgets else []
    restore = last_restore(platform.home)
    may_be_held = has_holds(platform.home)
    moving = (
        run for run in runs if not (may_be_held and hold_of_run(platform.home, run["run"]).holds_run(run))
    )
    is_of_owner = is_owner(_owner(platform.home, reader.role), reader.person, reader.role)
    check_for = cache(partial(approver_check, platform.home, reader.person, reader.role))
    rows = [row for run in moving for row in of_run(run, reader.person, check_for, budgets, is_of_owner)]
    for row in rows:
        if row["kind"] == "approval":
            row["question"] = restore.warned(row["since_s"], row["question"])
    if has_restored and may_be_held:
        from .restored import held_rows

        rows += held_rows(platform, runs, reader.project, is_approver)
    return rows


def _held_for_staff(platform: Connection, reader: Reader, id: str) -> list[ApprovalRow]:
    """Return the work that a restore holds, as an application's approver sees it. Only an operator decides such work.

    The rows are those of an operator, which hide what a conversation has said. They omit other applications' users.
    """
    if not application_of(reader.person):
        return []
    operator = msgspec.structs.replace(reader, role="operator", sees="shared")
    return [
        {**row, "mine": False}
        for row in listed(platform, operator, None, kinds=[RESTORED], id=id)
        if not is_of_other_application(reader.person, row["requested_by"])
    ]


def listed(platform: Connection, reader: Reader, limit: int | None, **wanted: Any) -> list[ApprovalRow]:
    """Return up to `limit` rows of the work that waits for people. `wanted` holds the filters for `WaitQuery.of`."""
    size = PAGE_MAX if limit is None else min(limit, PAGE_MAX)

    def read(after: str) -> WaitPage:
        query = WaitQuery.of(after=after, limit=size, **wanted)
        return platform._across_takeover(lambda: waiting(platform, reader, query))

    return all_pages(read, limit)


def all_pages(read: Callable[[str], WaitPage], limit: int | None = None) -> list[ApprovalRow]:
    """Collect the rows of all pages, up to `limit`. `read` returns the page for a cursor."""
    rows = (current := read(""))["rows"]
    while current["next"] and (limit is None or len(rows) < limit):
        rows += (current := read(current["next"]))["rows"]
    return rows[:limit]


def _owner(home: Home, role: str) -> str:
    """Return the platform's owner. A person without a role decides as the owner, so the name is then not read."""
    from aip.actors.ipc.platform_keys import credentials_of

    return role and credentials_of(home).owner


def how_to_raise(run: str, status: Mapping[str, Any] | None) -> str:
    return f"aip resume {run} --budget {status['budget'].removesuffix('_micro') if status else 'UNIT'}=AMOUNT"


def how_to_retry(failure: Mapping[str, Any]) -> str:
    return f"aip messages retry --cause {failure['cause']} --agent {failure['agent']}"


def approver_check(home: Home, by: str, role: str, requester: str = "") -> IsApprover:
    """Return a function that tests whether the person `by` is among a list of approvers. Roles are loaded only if needed."""

    @cache
    def is_approver(project: str, approvers: Sequence[str], is_of_call: bool) -> bool:
        if approving_role(approvers, by, ()) is not None:
            return True
        if not any(approver.startswith("role:") for approver in approvers):
            return False
        from aip.actors.ipc.platform_keys import credentials_of
        from aip.actors.runs.people import roles_of

        from ..governance.policy import rollout
        from ..governance.projects import ProjectStore

        members = _members(home, rollout.load_versions(rollout.folder(home)).active)
        owner, of_call = credentials_of(home).owner, approvers if is_of_call else ()
        roles = roles_of(ProjectStore(home), project, owner, members, by, role, of_call, requester)
        return approving_role(approvers, by, roles) is not None

    return is_approver


@lru_cache(maxsize=1)  # The console polls every two seconds, and each miss unpacks a policy bundle.
def _members(home: Home, version: object) -> Members:
    """Return each person's roles in the active policy. `version` is that policy's version, and serves as the cache key."""
    from ..governance.policy import rollout

    return rollout.members_in(rollout.active_bundle(home))


def decide(
    platform: Connection, id: str, decision: Decision, by: str, role: str = "", project: str | None = None
) -> Decided:
    """Decide the approval or answer the question with this id. If `project` is set, only that project's messages are found."""
    of, _, name = id.partition("/")
    if (doubt := name if is_of_message(of) else of).startswith(DOUBT):
        check_decidable(doubt, "doubt")
    if id.endswith(f"/{RESTORED}") and (is_of_message(id) or id.count("/") > 1):
        check_decidable(id, RESTORED)
    if id.startswith(("failed:", "stalled:")):
        check_decidable(id, id.partition(":")[0])
    if id.startswith(("c-", "t-", "u-")):
        check_decidable(id, "abandoned")
    if not name:
        raise UsageError(
            f"{id[:80]!r} is not the id of an approval", hint="take its whole id from `aip approve`"
        )
    if not is_of_message(of):
        platform._act(of, "decide", by, task=name, role=role, **decision.fields())
        return _decided(id, decision)
    query = WaitQuery(all=True, kinds=("approval", "question", "login", "event"), id=id)
    row = next(iter(platform._waits(Reader(by, role, project), query)["rows"]), None)
    if row is None:
        raise not_waiting(id)
    verdict_of(id, row["kind"], decision, row["name"])
    if row["kind"] == "approval":
        platform.get(platform.broker.decide(of, name, by=by, role=role, **decision.fields()))
    # `mine` means that the question is for this person. The platform's owner (`project` is None) may answer any question.
    elif row["mine"] or project is None:
        platform._answer_as(by, of, {name: decision.answer})
    else:
        raise Denied(
            f"{by} may not answer the question of message {of}",
            hint="ask the person who sent the message to answer",
        )
    return _decided(id, decision)


def resolve(
    platform: Connection,
    id: str,
    happened: bool,
    result: Any,
    *,
    comment: str,
    by: str,
    role: str = "",
    project: str | None = None,
) -> Resolved:
    """Record the outcome of the effect `id`, which was unknown so far, and resume the work that waits for it.

    If `project` is set, only that project's effects are found.
    """
    from ..runtime import codec
    from ..runtime.state.doubt import not_in_doubt
    from ..runtime.state.doubt_index import is_own, may_resolve

    if type(happened) is not bool:
        raise UsageError(f"`happened` must be True or False, not {happened!r:.80}")
    result = codec.decode(codec.encode(result))
    if isinstance(result, dict) and any(isinstance(key, bytes) for key in result):
        # The encoding in `typed_values.py` reserves bytes keys. Such a key would make the decoder import a class by name.
        raise UsageError("the result of an effect cannot have bytes as keys", hint="use text")
    if not id or not (doubts := platform.get(platform.shard.doubts(project, id))):
        raise not_in_doubt(id)
    owner = _owner(platform.home, role)
    if not may_resolve(owner, by, role, approver_check(platform.home, by, role), doubts[0]):
        if role == "approver":  # This role sees only the effects that it may resolve.
            raise not_in_doubt(id)
        if is_own(owner, by, role, doubts[0]):
            raise Denied(
                f"{by} requested the effect {id}, and may not resolve it",
                hint="ask another operator, or the platform's owner",
            )
        whom = ", ".join(doubts[0].approvers) or "an operator"
        raise Denied(
            f"{by} may not resolve {id}, an effect whose outcome is unknown", hint=f"ask an admin, or {whom}"
        )
    has_messages = stores.has_messages(platform.home)
    messages = platform.get(platform.broker.waiting_for_doubt(id, project)) if has_messages else []
    runs = platform._run_list.unfinished()
    gates = [(run["run"], gate["task"]) for run in runs for gate in run["gates"] if gate.get("doubt") == id]
    platform.get(platform.shard.resolve(id, happened, result, by, comment))
    # Ignore a failure to wake the waiting messages and runs. They will find the effect's outcome by themselves later.
    with suppress(AIPError):
        if messages:
            platform.get(platform.broker.take_resolved(messages))
        for run, gate in gates:
            platform._act(run, "resolved", by, task=gate, approve=happened)
    return {"id": id, "happened": happened, "continues": [*messages, *dict(gates)]}


def not_waiting(id: str) -> NotFound:
    return NotFound(
        f"there is no pending approval {id[:120]!r}: it was decided, has expired, or does not exist",
        hint=f"{PENDING_HINT}; your own requests wait for others",
    )


def _decided(id: str, decision: Decision) -> Decided:
    return {
        "id": id,
        "decision": ("approved" if decision.answer is None else "answered") if decision.approve else "denied",
    }
