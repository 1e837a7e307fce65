"""Carries out a redo: selects the work, appends the entry `Redo` to its transcripts, and lets the work go on.

The shard appends the entry only if the transcript is still as it was planned from, and syncs it. Any later attempt obeys it,
whatever starts that attempt. So a crash before the work is woken leaves it waiting or failed as before, and the same request
may be repeated.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from ...base.ids import person_name
from ...errors import AIPError, Denied, NotFound, UsageError, WorkRestored
from ...messaging.event_ids import is_trigger
from ...orchestration.stored_runs.redo_plans import RedoPlans
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...runtime import codec
from ...runtime.durable.redo import NoSuchStep, Order, Plan, label_of
from ...runtime.guard.approval import COMMENT_CHARS_MAX
from ...runtime.guard.waiting import place_of
from ...storage import stores
from .inbox_rows import ROWS_MAX, InboxFilter, matching
from .messages import MessageOperations, readable
from .runs import RunOperations, with_run

if TYPE_CHECKING:
    from ...results.messages import MessageView, Redone, RedoneItem
    from .session import Session

RESULT_BYTES_MAX = 128 * 2**10  # A corrected result stays within its transcript's journal entry.
READS_MAX = 100
_OF_MESSAGES = ("approval", "question", "doubt", "failed", "stalled")
_REDONE = ("held", "asking", "scheduled", "failed", "refused", "expired")


class Redoing:
    def __init__(
        self, session: Session, step: str, result: Any, reads: Sequence[str], dry_run: bool, comment: str
    ) -> None:
        reads = (reads,) if isinstance(reads, str) else tuple(reads)
        if len(reads) > READS_MAX or not all(isinstance(name, str) and name for name in (step, *reads)):
            raise UsageError(
                f"`step` and at most {READS_MAX} `reads` must be names of steps, of which none is empty",
                hint='write a step\'s number as a text, such as "3"',
            )
        if isinstance(result, float) and not math.isfinite(result):
            raise UsageError(f"a result must be JSON, which has no {result}")
        if (size_bytes := len(codec.encode(result := codec.as_json(result)))) > RESULT_BYTES_MAX:
            raise UsageError(f"the result is too large: {size_bytes:,} bytes, limit {RESULT_BYTES_MAX:,}")
        self._session, self._order, self._dry_run = session, Order(step, result, reads), bool(dry_run)
        self._comment = comment[:COMMENT_CHARS_MAX]

    async def messages(self, chosen: InboxFilter, is_all: bool) -> Redone:
        session, has_filter = self._session, chosen != InboxFilter(ids=chosen.ids)
        if type(is_all) is not bool or bool(chosen.ids) == (is_all or has_filter):
            raise UsageError(
                "select the messages either by their ids, or by filters or `all`",
                hint="`aip inbox` lists them",
            )
        await session.check_stored()
        named = dict.fromkeys(id.partition("/")[0] for id in chosen.ids)
        items, views, more = dict[str, "RedoneItem"](), list["MessageView"](), 0
        for id in named or await self._matching(chosen):
            try:
                views.append(await self._message(id))
            except AIPError as error:
                items |= {id: _item(id, None, error)} if named else {}
        plans, missing = await self._plans(), None
        transcripts = await session.blocking(plans.of_messages, views)
        for id, sender in ((view["message"], view["sender"]) for view in views):
            plan = None
            try:
                plan = await session.blocking(plans.plan, transcripts.get(id))
                self._check_person("" if is_trigger(sender) else plan.recorded.work.person)
                if len(items) >= ROWS_MAX:
                    more += 1
                    continue
                items[id] = _item(id, plan)
                if not self._dry_run:
                    await self._append(plan, id)
                    woken = session.clients.broker.redo(id, session.project, session.payer)
                    items[id]["continues"] = (await session.get(woken))["message"]
            except AIPError as error:
                if named or not isinstance(error, NoSuchStep | Denied):
                    items[id] = _item(id, plan, error)
                elif isinstance(error, NoSuchStep) and (missing is None or id in transcripts):
                    missing = error
        if missing and not items:
            raise NoSuchStep(f"no selected message has that step; for example, {missing.message}")
        return {"dry_run": self._dry_run, "items": [*items.values()], "more": more}

    async def task(self, run: str, task: str, current_code: bool) -> Redone:
        session = self._session
        view = await session.perform(RunOperations.run, run)
        if task not in view["tasks"]:
            raise NotFound(f"run {run} has no task {task!r:.80}", hint=f"see `aip run show {run}`")
        await session.check_stored()
        if has_failed := (state := view["tasks"][task]["state"]) == "failed":
            if obstacle := (await session.perform(RunOperations.retry_effects, run, task))["why_not_kept"]:
                raise UsageError(f"cannot redo {task}, since it cannot keep its records: {obstacle}")
        elif state not in ("ready", "running", "waiting"):
            raise UsageError(
                f"cannot redo {task}: it is {state}", hint="only failed and waiting tasks can be redone"
            )
        elif current_code:
            raise UsageError(
                f"{task} waits, and only a failed task takes new code with its redo",
                hint=f"first run `aip pause {run}` and `aip resume {run} --code current`",
            )
        plans, planned, missing = await self._plans(), dict[str, Plan](), None
        for item, transcript in (await session.blocking(plans.of_task, run, task) or {"": ""}).items():
            try:
                planned[item] = await session.blocking(plans.plan, transcript)
            except NoSuchStep as error:
                missing = error
        if missing and not planned:
            raise missing
        if not self._dry_run:
            for item, plan in planned.items():
                await self._append(plan, item)
            if has_failed:
                await session.perform(RunOperations.retry, run, task, current_code=current_code, keep=True)
            else:
                await with_run(
                    session, run, lambda: session.platform._act(run, "redo", session.person, task=task)
                )
        continues = "" if self._dry_run else run
        items: list[RedoneItem] = [
            {**_item(item, plan), "continues": continues} for item, plan in planned.items()
        ]
        return {"dry_run": self._dry_run, "items": items, "more": 0}

    async def _matching(self, chosen: InboxFilter) -> list[str]:
        """Return the ids of the messages that a filter selects, the oldest first, so that they keep their order."""
        session, work = self._session, chosen.work
        rows = await session.blocking(matching, session, chosen._replace(kinds=chosen.kinds or _OF_MESSAGES))
        ids = [row["message"] for row in sorted(rows, key=place_of) if row["message"]]
        asleep = list[str]()
        before = None if chosen.kinds or chosen.cause or not stores.has_messages(session.home) else ""
        while before is not None:
            page = await session.perform(
                MessageOperations.messages, "scheduled", agent=work.agent, person=work.person, before=before
            )
            asleep += (row["message"] for row in page if work.overlaps(row["changed_at"], row["changed_at"]))
            before = page[-1].get("next") if page else None
        return [*dict.fromkeys((*ids, *reversed(asleep)))]

    async def _message(self, id: str) -> MessageView:
        """Return a message that has failed or waits. Raises the reason for any other."""
        session = self._session
        view = await session.get(session.clients.broker.message(await readable(session, id), session.project))
        if "retried_as" in view:
            raise UsageError(f"it has been retried as {view['retried_as']}", hint="redo that message")
        if view["error"] and view["error"]["code"] == WorkRestored.code:
            raise UsageError("it is held after a restore", hint="decide that first: `aip restored list`")
        if view["state"] not in _REDONE or "clean_up" in view or "clean_up_of" in view:
            state = "cleaned up" if view["state"] in _REDONE else view["state"]
            is_open = state in ("accepted", "working")
            hint = (
                "repeat this once it waits or has failed"
                if is_open
                else "send a new message that makes up for it"
            )
            raise UsageError(f"it is {state}, and only failed and waiting work can be redone", hint=hint)
        return view

    def _check_person(self, person: str) -> None:
        """Raise `Denied` for another person's work, which only an admin may redo, as with dead letters."""
        session = self._session
        if (
            session.role not in ("", "admin")
            and person
            and person_name(person) != person_name(session.person)
        ):
            raise Denied("it is another person's work", hint="an admin may redo it")

    async def _plans(self) -> RedoPlans:
        session = self._session
        records = sorted(
            await session.get(session.clients.registry.manifests()), key=lambda record: record.at
        )
        manifests = {record.name: record.manifest for record in records}
        return RedoPlans(transcript_reader(session.home), self._order, manifests)

    async def _append(self, plan: Plan, work: str) -> None:
        session = self._session
        said = {"by": session.person, "work": work, "from": self._order.step, "comment": self._comment}
        for recorded, entry, _ in plan.in_order():
            await session.get(session.clients.shard.redo(recorded.work.id, recorded.entries, entry, said))


def _item(id: str, plan: Plan | None, error: AIPError | None = None) -> RedoneItem:
    item: RedoneItem = {
        "id": id,
        "done": error is None,
        "error": "; ".join(filter(None, (error.message, error.hint))) if error else "",
        "code": error.code if error else "",
        "transcript": "",
        "corrected": "",
        "asked_again": [],
        "kept": [],
        "continues": "",
    }
    if plan is not None and not isinstance(error, Denied):
        steps, entry = plan.recorded.transcript.steps, plan.entry
        item["transcript"] = plan.recorded.work.id
        item["corrected"] = "" if entry.result is None else label_of(steps[entry.number])
        item["asked_again"] = [label_of(steps[number]) for number in entry.forgotten]
        item["kept"] = [label_of(steps[number]) for number in entry.kept]
    return item
