"""The operations on business keys (`once_per`, `ctx.once`). Each is audited, and needs an admin.

The values of a key may be personal data, so they travel in the body of a request.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from .operation import Right, operation

if TYPE_CHECKING:
    from ...results.approvals import BusinessKeyView
    from .session import Session

ADMINISTER = Right("agents", "admin")
FREE = ("user.not_found",)


class BusinessKeyOperations:
    @operation("POST /business-keys/find", ADMINISTER, problems=FREE, is_repeatable=True, takeover="wait")
    async def business_key(self: Session, name: str, *values: Any, project: str = "") -> BusinessKeyView:
        """Return who holds a business key (`once_per`, `ctx.once`). The audit log records the question.

        Args:
            name: The key's name, such as `account.collect`: by default `CLASS.CAPABILITY`, or `CLASS.EFFECT` for `ctx.once`.
            values: Its values, in the order in which the code names them.

        Raises:
            NotFound: The key is free.
        """
        return await _holder(self, name, values, project, releases=False)

    @operation("POST /business-keys/release", ADMINISTER, problems=FREE, takeover="wait")
    async def release_business_key(
        self: Session, name: str, *values: Any, project: str = "", comment: str = ""
    ) -> BusinessKeyView:
        """Free a business key, so that the next request acts again, and return who has held it. This is audited.

        Raises:
            NotFound: The key is free.
            UsageError: Its holder is at work or waits, or its effect is listed as in doubt.
        """
        return await _holder(self, name, values, project, releases=True, comment=comment)

    @operation("POST /business-keys/retire", ADMINISTER, problems=FREE, status=204, takeover="wait")
    async def retire_business_key(
        self: Session, name: str, *, successor: str = "", project: str = "", comment: str = ""
    ) -> None:
        """Say what has become of a business key that the code no longer has, so that held work goes on. This is audited.

        Args:
            name: The key's earlier name, as in `account.collect`.
            successor: Its new name, which then finds its values. Without one, these values no longer hold any work.
            comment: The reason, for the audit log.

        Raises:
            NotFound: No key has that name.
            UsageError: The name has a successor already.
        """
        from ...runtime.terms import check_once_name

        tenant, successor = self.tenant_named(project), successor and check_once_name(successor)
        await self.get(self.clients.shard.retire_key(tenant, name, successor, self.person, comment))


async def _holder(
    session: Session, name: str, values: Sequence[Any], project: str, *, releases: bool, comment: str = ""
) -> BusinessKeyView:
    from ...runtime.durable.key_spellings import spellings

    tenant, text = session.tenant_named(project), spellings(values)[0]
    return await session.get(
        session.clients.shard.business_key(tenant, name, text, session.person, releases, comment)
    )
