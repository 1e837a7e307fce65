"""The operations of the kill switch. They need no running platform.

Only members of the default project reach them, since an order can target any project. An order is on disk and in force when its
operation returns.

To lift an order, operators sign a reset document. Their signing keys stay with them: they get the unsigned document, and hand it
back with the signatures.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .operation import Right, operation

if TYPE_CHECKING:
    from aip.actors.kill.service import KillService

    from ...results.kill import KillReport, KillStatus, OrderView, ResetView
    from .session import Session

ADMINISTER = Right("kill", "admin")
# If one signature lifts an order, the gateway itself signs under this operator's name. The caller's name is recorded too.
OPERATOR = "gateway"


class KillOperations:
    @operation("POST /kill", ADMINISTER, status=201, is_repeatable=True)
    async def _kill(
        self: Session,
        target: str,
        reason: str = "",
        level: str = "terminate",
        rate: float = 0.0,
    ) -> KillReport:
        """Issue a kill order."""
        return await self.blocking(kill_switch_of(self).kill, target, reason, level, rate)

    @operation("POST /kill/lift", ADMINISTER)
    async def _lift(self: Session, target: str, reason: str = "lifted") -> OrderView:
        """Lift an order that takes one signature."""
        return await self.blocking(kill_switch_of(self).lift, target, reason, OPERATOR)

    # A viewer's key is enough, so that other platforms can poll the orders without an admin's.
    @operation("GET /kill/orders", Right("kill", "viewer"), under="orders")
    async def orders(self: Session) -> list[OrderView]:
        """List the kill orders in force."""
        return await self.blocking(kill_switch_of(self).orders)

    @operation("GET /kill", ADMINISTER)
    async def kill_status(self: Session) -> KillStatus:
        """Return the kill orders in force, the nodes that do not respond, and the effects whose outcome is unknown."""
        return await self.blocking(kill_switch_of(self).kill_status)

    @operation("POST /kill/reset", ADMINISTER, defaults={"reason": ""})
    async def reset_of(
        self: Session, target: str, reason: str, life_s: int = 3_600, level: str | None = None, rate: int = 0
    ) -> ResetView:
        """Return the reset document that operators sign to lower or revoke a kill order.

        Args:
            reason: Why the order is lowered. It is signed and recorded.
            life_s: Seconds for which the document can be submitted, at most 86,400.
            level: The milder level that remains, such as `pause`. None revokes the order.
            rate: Turns per second, if `level` is `throttle`.
        """
        return await self.blocking(kill_switch_of(self).reset_of, target, reason, life_s, level, rate)


def kill_switch_of(session: Session) -> KillService:
    """Return the kill switch that acts in the session's name. Raises `NotAllowed` for a member of another project."""
    if session.tenant:
        from .caller import NotAllowed

        raise NotAllowed(
            "only members of the project 'default' may see or give kill orders",
            hint="to end a run of yours: aip cancel RUN",
        )
    return session.kill_switch()
