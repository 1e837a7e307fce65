"""The operations on one kind of work that waits for a person: approvals, doubts, stranded work and restored work."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, cast

from ...base.ids import RUN
from .operation import OPERATE_AGENTS, REQUIRED, Page, Requester, Right, operation, procedure

if TYPE_CHECKING:
    from ...results.approvals import ApprovalRow, Decided, HoldsEnded, Resolved, StrandedEnded, StrandedRow
    from ..interface import Json
    from .session import Session

READ = Right("", "viewer", also=("user", "approver"))
DECIDE = Right("", "operator", also=("user", "approver"))
DECIDE_AS_STAFF = Right("", "operator", also=("approver",))
REFUSED = ("refused",)


class WaitingWorkOperations:
    @operation("GET /approvals", READ, wire={"kinds": "kind"}, takeover="repeat")
    async def approvals(
        self: Session,
        *,
        all: bool = False,
        failed: bool = False,
        kinds: Sequence[str] = (),
        agent: str = "",
        id: str = "",
        limit: int | None = None,
        after: str = "",
    ) -> list[ApprovalRow]:
        """List this person's open approvals and questions (docs/guides/approvals.md).

        Args:
            all: Also list the rows that other people have to decide.
            failed: Also list a row for each entry of `failed_messages` and of `stranded_work`.
            kinds: Only rows of these kinds, such as `approval` or `login`. Name `event` to see work that waits for an event.
            agent: Only the rows of this agent.
            id: Only the row with this id, or all rows of the message with this id.
            limit: The maximum number of rows.
            after: Begin at this cursor, which the header `AIP-Next` of the previous page has.
        """
        from ...runtime.guard.waiting import PAGE_MAX, WaitQuery
        from ..approvals import waiting

        size = PAGE_MAX if limit is None else min(limit, PAGE_MAX)
        query = WaitQuery.of(kinds, failed=failed, all=all, agent=agent, id=id, after=after, limit=size)
        page = await self.blocking(waiting, self.platform, self.reader, query)
        return Page(page["rows"], page["total"], page["next"])

    @operation(
        "POST /approvals/{work}/{approval}",
        DECIDE,
        wire={"id": "work/approval"},
        defaults={"approve": REQUIRED},  # An empty body must approve nothing.
        problems=("refused", "refused.turn"),
        takeover="wait",
    )
    async def decide_approval(
        self: Session,
        id: str,
        approve: bool = True,
        *,
        comment: str = "",
        answer: Any = None,
        arguments: Json | None = None,
        totals: Sequence[Mapping[str, Any]] | None = None,
    ) -> Decided:
        """Approve or deny a pending approval, or answer a pending question.

        Args:
            id: The `id` of a row of `approvals`.
            arguments: Corrected arguments. The call is approved with these in place of all its original arguments.
            totals: The row's `totals` (running sums that policy rules limit), as the approver saw them. If a sum has since grown,
                the approver is asked again. Without `totals`, this happens only if a sum marked `is_binding` has grown.

        Raises:
            InvalidPayload: The `arguments` are invalid. The approval stays open.
            Denied: This person is not an approver, or a rule denies the `arguments`.
            UserError: Nothing waits under this id, or `answer` is missing or unwanted.
        """
        from ...runtime.guard.transitions import Decision
        from ..approvals import decide, is_of_message, not_waiting

        if self.role not in DECIDE.also:
            self.may(Right("agents" if is_of_message(id) else "runs", "operator"))
        elif not await self.perform(WaitingWorkOperations.approvals, all=True, id=id):
            raise not_waiting(id)
        if not is_of_message(id):
            await self.own_run(id.partition("/")[0])
        decision = Decision.given(approve, comment=comment, answer=answer, arguments=arguments, totals=totals)
        return await self.blocking(decide, self.platform, id, decision, self.person, self.role, self.project)

    @operation(
        "POST /effects/{doubt}/resolve",
        DECIDE_AS_STAFF._replace(scope="agents"),
        wire={"id": "doubt"},
        problems=REFUSED,
        takeover="wait",
    )
    async def resolve_effect(
        self: Session, id: str, happened: bool, result: Any = None, *, comment: str = ""
    ) -> Resolved:
        """Record whether an effect in doubt `happened`, and with which `result`. Work that waits for the effect continues."""
        from ..approvals import resolve

        who: Json = {"by": self.person, "role": self.role, "project": self.project}
        return await self.blocking(resolve, self.platform, id, happened, result, comment=comment, **who)

    @procedure
    async def stranded_work(
        self: Requester, *, kinds: Sequence[str] = (), agent: str = ""
    ) -> list[StrandedRow]:
        """List the work that has stopped unfinished and waits for a person, the oldest first (docs/guides/messages.md).

        Args:
            kinds: Only rows of these kinds: `failed_run`, `abandoned` for calls and tells, `dropped` for planned times,
                or `failing_update`.
            agent: Only the rows of this agent or service, named as for `messages`: `shop.order/A17`, `order` or `shop`.
        """
        from ...runtime.stranded import kinds_of

        rows = await self.perform(
            WaitingWorkOperations.approvals, all=True, kinds=kinds_of(kinds), agent=agent
        )
        return cast("list[StrandedRow]", rows)

    @operation(
        "POST /stranded/{work}", DECIDE_AS_STAFF, wire={"id": "work"}, problems=REFUSED, takeover="wait"
    )
    async def _end_stranded(
        self: Session, id: str, action: Literal["continue", "dismiss", "rollback"]
    ) -> StrandedEnded:
        """Continue or dismiss a failed run, an abandoned call or dropped times; roll back or dismiss a failing update."""
        from ..stranded_work import decide

        self.may(DECIDE_AS_STAFF._replace(scope="runs" if RUN.match(id) or id.startswith("u-") else "agents"))
        return await self.blocking(decide, self.platform, self.reader, id, action)

    @procedure
    async def continue_work(self: Requester, id: str) -> StrandedEnded:
        """Continue a row of `stranded_work`, without repeating its effects. Raises `UsageError` if it would repeat one.

        A run goes on from its failed tasks. A call goes on as a message, under its idempotency key and for its person. Each
        dropped time runs with its own `ctx.scheduled_at`.
        """
        return await self.perform(WaitingWorkOperations._end_stranded, id, "continue")

    @procedure
    async def dismiss_work(self: Requester, id: str) -> StrandedEnded:
        """Give up a row of `stranded_work`. Nothing runs, and nothing is undone."""
        return await self.perform(WaitingWorkOperations._end_stranded, id, "dismiss")

    @procedure
    async def roll_back_update(self: Requester, id: str) -> StrandedEnded:
        """Give a service the plan and code from before a `failing_update` of `stranded_work`. Failed messages are not retried."""
        return await self.perform(WaitingWorkOperations._end_stranded, id, "rollback")

    @operation("POST /restored", OPERATE_AGENTS, problems=REFUSED)
    async def decide_restored(
        self: Session, action: str, ids: Sequence[str] = (), *, all: bool = False, comment: str = ""
    ) -> HoldsEnded:
        """Decide what happens to unfinished work that is on hold after a restore from backup.

        `approvals(kinds=["restored"])` lists that work.

        Args:
            action: `release` resumes the work, `resolve` marks it as done by the original platform, and `cancel` cancels it.
            ids: The work to decide, as ids of `approvals` rows, messages or runs.
            all: Apply the action to all held work, instead of to `ids`.
            comment: A comment, for the audit log.
        """
        from .. import restored
        from ..approvals import listed

        decided = restored.checked(action, ids, all)
        rows = await self.blocking(listed, self.platform, self.reader, None, all=True, kinds=["restored"])
        chosen = restored.chosen(rows, ids)
        return await self.blocking(restored.end_holds, self.platform, chosen, decided, self.person, comment)
