"""Keeps two pieces of work from booking one effect, as when two messages each add a rent that was charged once.

An effect under a shared key is *followed* until the next `ctx.update`, which takes its mark (`state/repeat_table.py`). The
update may be in another agent. So followed acts go to callees in the label `FOLLOWS`, come back to callers as reports, and
reach the later tasks of a run through marks in the ledger.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import ACROSS_RUNS
from .. import codec
from ..durable.step_request import kind_of
from ..envelope import Envelope, Kind
from ..guard import approval
from ..new_message import AFTER_TASKS, ALL_TASKS
from ..state import repeat_table
from ..state.repeat_table import Fact, Followed, Mark, Occasion, Repeat, Verdict, id_of, judge, stop
from ..state.shared_keys import business_parts
from ..transcripts.transcript import party
from .acts import Acts, acts_of, ids_as_twin, work_of
from .effect_ledger import sharing
from .marks_and_holds import CARRIED_MAX, as_label, demand_approval, in_label, take
from .rules import capability_of
from .turn import REPORT, CellTurn

if TYPE_CHECKING:
    from ..delivery.calls import Listener

FOLLOWS = "aip:follows"  # The `Followed` acts that the callers have made since their last update, in JSON.
# Other work can have the key of this call, so its caller asks whether it has had an effect.
SHARED_CALL = "aip:shared-call"
TASK_MARKS_MAX = 64  # A run lists so many pairs of a task and an earlier run. Any further one is a repeat.
QUESTION = "This update follows {!r}, which other work has done and booked. Does it book something else?"


def only_reads(request: Any) -> bool:
    """Return whether a request to a connector changes nothing."""
    return isinstance(request, dict) and "url" in request and request.get("method", "GET") in ("GET", "HEAD")


def _followed(turn: CellTurn) -> list[Followed]:
    """Return what the next update of the turn or a callee follows. Work with a business key happens once as a whole."""
    if judge(Repeat.SECOND_UPDATE, {Fact.KEYED: turn.whole.business_key}) is Verdict.ACT:
        return []
    # A model's tool that has made an effect of its own books that, and not what an earlier tool has done.
    is_apart = turn.envelope.for_model and turn.keys.has_effect
    followed = [*([] if is_apart else in_label(turn.envelope, FOLLOWS, Followed)), *turn.keys.followed]
    return _as_known(turn, followed)


def _as_known(turn: CellTurn, followed: Sequence[Followed]) -> list[Followed]:
    return [act._replace(is_unclear=True) if turn.keys.has_own_act else act for act in followed]


def _earlier_tasks(turn: CellTurn) -> str:
    """Return the label `AFTER_TASKS`, unless the next update books an effect of this work, or happens once for a key."""
    is_keyed = turn.whole.business_key or turn.idempotency_key.startswith(ACROSS_RUNS)
    return (
        "" if is_keyed or turn.keys.has_effect or turn.keys.has_updated else turn.labels.get(AFTER_TASKS, "")
    )


def booking_labels(turn: CellTurn, is_shared: bool = False) -> dict[str, str]:
    """Return the labels that say what a callee's next update follows. Under a shared key, that update cannot count twice."""
    if is_shared:
        return {FOLLOWS: "", AFTER_TASKS: "", SHARED_CALL: "1"}
    return {FOLLOWS: as_label(_followed(turn)), AFTER_TASKS: _earlier_tasks(turn)}


async def _follow(turn: CellTurn, act: Followed) -> None:
    """Add an act to those that the next update follows. If they are too many, take the mark of the oldest now."""
    keys, act = turn.keys, act._replace(capability=turn.envelope.capability)
    keys.followed = tuple(dict.fromkeys((*keys.followed, act)))
    while len(keys.followed) > CARRIED_MAX:
        oldest, keys.followed = keys.followed[0], keys.followed[1:]
        first = await take(turn, oldest.mark, Mark(oldest.works[0])) if oldest.mark else Mark()
        if first and first.holder not in oldest.works and all(other.mark for other in keys.followed):
            keys.followed += (Followed(oldest.name, is_unclear=True),)


async def note_effect(turn: CellTurn, name: str, key: str | None, callee: str = "") -> None:
    """Remember an effect that has succeeded, or a callee's, if other work can have its key."""
    turn.keys.has_effect, turn = True, turn.whole
    if key and repeat_table.is_shared(turn.idempotency_key, key):
        marks = repeat_table.followed_marks(
            callee or turn.agent, name, key, await sharing(turn, key), bool(callee)
        )
        await _follow(turn, Followed(name, "", (work_of(turn), *ids_as_twin(turn, turn.sent)), *marks))
    else:
        turn.keys.has_own_act = True


def log_of_reports(turn: CellTurn) -> Acts | None:
    """Return the work's log. Durable work of AIP's own, such as a model's turn, has one for its callees' reports alone."""
    turn = turn.whole
    if (acts := acts_of(turn)) or turn.is_authors or not (turn.running and turn.running.durable):
        return acts
    acts = turn.keys.report_log = turn.keys.report_log or Acts(turn, True)
    acts.writes_ahead = True
    return acts


def stream_key(turn: CellTurn, callee: str, payload: bytes) -> str:
    """Return the key under which a stream's reports are noted. A replay does not know the stream's idempotency key."""
    return f"{turn.idempotency_key}:{id_of(party(callee), codec.identity(payload))}"


def following(turn: CellTurn, stream: Envelope, key: str) -> tuple[Envelope, Listener]:
    """Return a stream's request with the acts that it follows, and the listener that takes its reports for `key`."""
    listener = partial(turn.hear, id=REPORT + id_of(stream.capability, key))
    return approval.with_label(stream, FOLLOWS, as_label(_followed(turn))), listener


def report_tool(turn: CellTurn, name: str, key: str) -> None:
    """Report for a framework's tool, which acts in its caller's turn, and which a replay does not run again."""
    for act in turn.keys.followed:
        turn.hear(None, _line(name, key, act))


def _line(name: str, key: str, act: Followed | None) -> str:
    return f"{REPORT}{id_of(name, key)}={msgspec.json.encode(act).decode()}"


async def note_call(turn: CellTurn, name: str, key: str, callee: str) -> None:
    """Take the report of a call that has succeeded. The work's log keeps it, since a replay does not make the call again."""
    may_act = (
        kind_of(callee, name) == "call"
    )  # A callee does not report its effects under a key of this work.
    if not key or not (turn.keys.reports or turn.whole.acts or turn.keys.report_log):
        turn.keys.has_own_act |= may_act
        return
    id, acts = REPORT + id_of(name, key), log_of_reports(turn)
    logged = acts.earlier.results.get(id, b"") if acts else b""
    lines = "\n".join(turn.keys.reports.pop(id, ())).encode() or logged
    if acts and lines != logged:
        await acts.keep(id, lines)
    turn.keys.has_own_act |= may_act and not lines
    for line in lines.splitlines():
        if (act := msgspec.json.decode(line, type=Followed | None)) is None:
            await note_effect(turn, name, key, callee)
        else:
            if act == Followed(
                act.name
            ):  # Only `report` makes such an act, for a call that it `is_replayed`.
                turn.whole.keys.from_record.add((name, key))
            await _follow(turn, act._replace(older_mark=""))


def report(turn: CellTurn, told: Sequence[Followed] = (), *, is_replayed: bool = False) -> None:
    """Tell the calling agent what its next update follows. `is_replayed` says that other work has made this call's result.

    Each act has a line of its own, since a service cuts long reports. None stands for the call itself, if it has had an effect.
    A stream also reports before a part, since its reader may update at once. It then leaves out what it has `told` already.
    """
    call, terms = turn.envelope, turn.running
    if not (call.chain and (call.kind == Kind.STREAM or (call.idempotency_key and call.kind == Kind.CALL))):
        return
    keys, name = turn.keys, call.capability
    acts: list[Followed | None] = (
        [Followed(name)] if is_replayed else [] if turn.business_key else [*_as_known(turn, keys.followed)]
    )
    if (keys.has_effect or keys.effects_begun or (terms and terms.acts_once)) and SHARED_CALL in turn.labels:
        acts.append(None)
    for act in (act for act in acts if act not in _as_known(turn, told)):
        turn.tell_caller(_line(name, call.idempotency_key, act))


async def note_task(turn: CellTurn, business_key: str = "", *, is_replayed: bool = False) -> None:
    """List the shared effects that a task leaves to later ones to book, each with the run that has made it first."""
    key, keys = turn.idempotency_key, turn.keys
    is_across_runs = key.startswith(ACROSS_RUNS) and (keys.has_effect or capability_of(turn)[1].effect)
    if not (business_key or is_across_runs or keys.followed) or turn.envelope.chain:
        return
    if not (attempt := turn.labels.get("attempt")):
        return
    acts = [(act.mark, not act.mark) for act in keys.followed]
    if business_key:
        acts = [(business_parts(business_key)[0], is_replayed)]
    elif is_across_runs:
        name, shared_by = turn.envelope.capability, await sharing(turn, key)
        acts = [(repeat_table.followed_marks(turn.agent, name, key, shared_by, True)[0], False)]
    parents = [(run, task) for run, task, _ in _by_run(turn.labels.get(AFTER_TASKS, ""))[1:]]
    for id, is_of_other in acts:
        for depth, (run, task) in enumerate([(attempt.partition("/")[0], turn.labels["task"]), *parents]):
            own = Mark("" if is_of_other else run)
            first = (await take(turn, repeat_table.first_run_mark(id, depth), own) if id else own) or Mark()
            is_of_other |= first.holder != run
            await _list(turn, run, Mark(first.holder, task))


async def _list(turn: CellTurn, run: str, entry: Mark) -> None:
    """Add an entry to a run's list. The last places stand for all tasks: first of the run's own effects, then of any."""
    last = [Mark(run, ALL_TASKS)] + [Mark("", ALL_TASKS)] * (entry.holder != run)
    for number, own in enumerate([entry] * TASK_MARKS_MAX + last):
        if await take(turn, repeat_table.task_mark(run, number), own) == entry:
            break


def _by_run(label: str) -> list[tuple[str, str, list[str]]]:
    """Return the run, the task and the earlier tasks in each part of the label `AFTER_TASKS`."""
    parts = (part.split(" ") for part in label.split(";") if part)
    return [(*own.partition("/")[::2], earlier) for own, *earlier in parts]


async def _of_earlier_tasks(turn: CellTurn) -> list[Followed]:
    """Return the shared effects of the tasks before the turn's task. AIP cannot tell which of them an update books."""
    followed: list[Followed] = []
    for run, _, tasks in _by_run(_earlier_tasks(turn)):
        for number in range(TASK_MARKS_MAX + 2 if tasks else 0):
            if (entry := await take(turn, repeat_table.task_mark(run, number), None)) is None:
                break
            if entry.act in tasks or ALL_TASKS in (entry.act, *tasks):
                mark = repeat_table.run_mark(entry.holder)
                followed.append(Followed(entry.act, works=(run,), mark=mark, is_unclear=True))
    return followed


async def before_update(turn: CellTurn, update: str) -> None:
    """Take the marks of the effects and calls that a new update follows. Refuse or hold it if other work has one."""
    followed, booked = [*_followed(turn), *await _of_earlier_tasks(turn)], list[Followed]()
    for act in followed:
        has_older = act.older_mark and any(own.mark == act.mark for own in turn.keys.followed)
        first = await take(turn, act.older_mark, None) if has_older else None
        first = first or (await take(turn, act.mark, Mark(act.works[0])) if act.mark else Mark())
        # Several callees may have asked for one effect, and this update is then still its first.
        if not any(
            first is None or first.holder in other.works for other in followed if other.mark == act.mark
        ):
            booked.append(act)
    if booked:
        act, facts = (
            booked[0],
            {Fact.UNCLEAR: len(booked) < len(followed) or all(act.is_unclear for act in booked)},
        )
        if error := stop(
            Repeat.SECOND_UPDATE, facts, update=update, name=act.name, capability=act.capability
        ):
            raise turn.keys.broken(error)
        demand_approval(
            turn, update, [Occasion(id_of(update, act.name), work_of(turn.whole))], QUESTION.format(act.name)
        )
    note_update(turn)


def note_update(turn: CellTurn) -> None:
    """Forget the acts that an update has booked, in this attempt or an earlier one."""
    turn.keys.followed, turn.keys.has_own_act, turn.keys.has_updated = (), False, True
