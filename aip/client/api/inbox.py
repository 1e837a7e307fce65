"""The inbox: all work that needs a person as one list, and the verbs that decide a selection of it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from .operation import Page, operation
from .waiting_work import DECIDE, READ

if TYPE_CHECKING:
    from ...results.approvals import InboxRow, SelectionDecided
    from .session import Session


class InboxOperations:
    @operation("GET /inbox", READ, wire={"ids": "id", "kinds": "kind"}, takeover="repeat")
    async def inbox(
        self: Session,
        ids: Sequence[str] = (),
        *,
        kinds: Sequence[str] = (),
        agent: str = "",
        cause: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        new_code: bool = False,
        limit: int | None = None,
        after: str = "",
    ) -> list[InboxRow]:
        """List all work that needs a person, as far as this person may see it (docs/guides/inbox.md).

        The requests that this person may decide come first, and failed work comes last. Each part begins with the oldest.

        Args:
            ids: Only the rows with these ids, and those of the messages with these ids.
            kinds: Only rows of these kinds, such as `approval`, `doubt` or `failed`.
            agent: Only the rows of `SERVICE.AGENT`, `AGENT` or `SERVICE`. A key selects one agent: `shop.order/A17`.
            cause: Only rows with this `cause`, or with one that begins with it, such as `model`.
            person: Only the work that is done for this person.
            since_s: Only rows that have begun to wait at or after this Unix time.
            until_s: Only rows that have begun to wait up to this time.
            new_code: Only the dead letters that new code of their service may finish.
            limit: The maximum number of rows.
            after: Begin at this cursor, which the header `AIP-Next` of the previous page has.
        """
        from .inbox_rows import InboxFilter, listed

        chosen = InboxFilter.of(ids, kinds, agent, cause, person, since_s, until_s, new_code)
        return Page(*await self.blocking(listed, self, chosen, limit, after))

    # The route is not below `/inbox`, which an application serves to the public (`aip.routes`).
    @operation("POST /selections/{verb}", DECIDE, takeover="wait")
    async def decide_inbox(
        self: Session,
        verb: Literal["approve", "deny", "resolve", "continue", "dismiss", "rollback"],
        ids: Sequence[str] = (),
        *,
        kinds: Sequence[str] = (),
        agent: str = "",
        cause: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        new_code: bool = False,
        all: bool = False,
        dry_run: bool = False,
        happened: bool | None = None,
        result: Any = None,
        totals: Sequence[Mapping[str, Any]] | None = None,
        comment: str = "",
    ) -> SelectionDecided:
        """Apply a verb to a selection of `inbox`, and report each item. An item that fails does not stop the others.

        Select either by `ids`, or by filters. Filters select the rows that have `verb` among their `verbs`, up to 1,000. They
        select restored work only if `kinds` names it. To act on exactly what a dry run has shown, pass its ids and its `totals`.

        Args:
            verb: `approve`, `deny`, `resolve`, `continue`, `dismiss` or `rollback`.
            ids: The whole ids of rows.
            kinds: Only rows of these kinds.
            agent: Only the rows of this agent or service, as for `inbox`.
            cause: Only rows with this `cause`, or with one that begins with it.
            person: Only the work that is done for this person.
            since_s: Only rows that have begun to wait at or after this Unix time.
            until_s: Only rows that have begun to wait up to this time.
            new_code: Only the dead letters that new code of their service may finish.
            all: Select all rows that take the verb. A request without ids and filters needs this.
            dry_run: Change nothing, and report what is selected, with its `totals`.
            happened: For `resolve`, whether the effects have happened. It holds for all of them.
            result: For `resolve`, what each of the effects would have returned. An effect that needs a result fails without one.
            totals: For `approve`, the `totals` of the dry run that the approver saw. A call is not approved if its sum has grown
                since then, or without `totals`, since it asked.
            comment: A comment on approvals, denials, doubts and restored work, for the audit log.

        Raises:
            UsageError: The selection is empty or ambiguous, or an argument does not fit the verb. Nothing was changed.
        """
        from .inbox_rows import InboxFilter
        from .inbox_verbs import Order, decide

        chosen = InboxFilter.of(ids, kinds, agent, cause, person, since_s, until_s, new_code)
        order = Order.of(verb, happened, result, totals, comment, dry_run)
        return await decide(self, chosen, order, all)
