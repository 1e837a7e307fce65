"""Kill orders for a platform whose state is in a database, from any machine.

An order is a row in the database's inbox (`actors/database/orders.py`), so it needs no living holder. Once the row is stored, no
effect begins whose intent is committed later. The holder deletes the row when the order is in force there, and that confirms
that no effect with an earlier intent begins either. Only the holder can lower an order.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING

import msgspec

from aip.actors.clients.kill import KillClient
from aip.actors.database.machine import tie_of
from aip.actors.database.orders import put_order, waiting_orders
from aip.actors.kill.service import KillService
from aip.actors.records.platform import OutOfReach

from ..base.system.database_health import after_sending
from ..consensus.postgres.lease import HELD, RELEASED
from ..errors import AIPError
from ..governance.kill import KillOrder, Level, operations
from ..governance.kill.orders import new_order
from ..governance.kill.reset import LIFE_DEFAULT_S, SignedReset
from .database import DatabaseClient, holds
from .local_connection import TAKEOVER_LOOK_S, LocalConnection

if TYPE_CHECKING:
    from ..results.kill import Enforced, KillReport, KillStatus, OrderView, ResetView

OBEYED_WITHIN_S = 5.0  # How long the issuer of an order waits for the holder's confirmation.


class DatabaseKillService(KillService):
    def __init__(self, client: DatabaseClient, by: str, clock: Callable[[], float]) -> None:
        super().__init__(client.home, by, clock)
        self._client = client

    def kill(
        self, target: str, reason: str, level: str = "terminate", rate: float = 0.0, *, local: bool = False
    ) -> KillReport:
        report = super().kill(target, reason, level, rate, local=local and holds(self._home))
        if local and not holds(self._home):
            raise OutOfReach(
                "the order is stored, but --local can kill no process, since the platform does not run here",
                hint="repeat the command on the holder's machine, which `aip doctor` names",
            )
        # The reports of processes and nodes stay on the holder's machine. Those in another folder are of an earlier term.
        return report if holds(self._home) else {**report, "unreachable": []}

    def issue(self, target: str, reason: str, level: str, rate: float) -> tuple[KillOrder, Enforced]:
        client, home = self._client, self._home
        if holds(home):  # The order is then in force at once, even while the database is away.
            order, enforced = super().issue(target, reason, level, rate)
            try:
                client.run(lambda connection: put_order(connection, order))
                # This folder's holder may have been replaced while it was frozen.
                if client.lease().token == tie_of(home).token:
                    return order, {**enforced, "obeyed": True}
            except AIPError:
                return order, {**enforced, "replicated": False}
        else:
            if target.startswith(("run/", "run:")):
                client.refresh()
            order = new_order(
                operations.meant(home, target), self._by, reason, self._clock(), Level(level), rate
            )
            client.attachment  # noqa: B018 - without a connection, the order is certainly not stored
            with after_sending():
                client.run(lambda connection: put_order(connection, order))
        return order, self._confirmation(order)

    def _confirmation(self, order: KillOrder) -> Enforced:
        """Wait until a holder has obeyed a stored order, for as long as one may be alive."""
        client, until_s = self._client, time.monotonic() + OBEYED_WITHIN_S
        enforced: Enforced = {"unsettled": ["the holder"], "obeyed": False}
        with suppress(AIPError):
            while True:
                found = client.lease()
                enforced["unsettled"] = [found.holder] * (found.state != RELEASED)
                if order not in client.run(waiting_orders).values():
                    return {"unsettled": [], "obeyed": True}
                if found.state != HELD or time.monotonic() > until_s:
                    break
                time.sleep(TAKEOVER_LOOK_S)
        return enforced

    def _refresh(self) -> None:
        self._client.refresh()

    def orders(self) -> list[OrderView]:
        waiting = self._waiting()
        return [*super().orders(), *waiting]

    def kill_status(self) -> KillStatus:
        waiting = self._waiting()
        status: KillStatus = {**super().kill_status(), "waiting": waiting}
        return status if holds(self._home) else {**status, "nodes": {}, "unreachable": []}

    def _waiting(self) -> list[OrderView]:
        """Return the orders that no holder has obeyed. They are read before the files, so that none is missed in between."""
        waiting = self._client.run(waiting_orders).values()
        self._refresh()
        fence = operations.fence_of(self._home)
        return [msgspec.to_builtins(order) for order in waiting if not fence.has(order)]

    def reset_of(
        self, target: str, reason: str, life_s: int = LIFE_DEFAULT_S, level: str | None = None, rate: int = 0
    ) -> ResetView:
        self._refresh()
        return super().reset_of(target, reason, life_s, level, rate)

    def lift(self, target: str, reason: str, operator: str) -> OrderView:
        return self._lower(target, reason, operator, None)

    def submit_reset(self, signed: SignedReset) -> OrderView:
        return self._lower("", "", "", signed)

    def _lower(self, target: str, reason: str, operator: str, signed: SignedReset | None) -> OrderView:
        with closing(LocalConnection(self._home, None)) as platform:
            meant = target and operations.meant(platform.home, target)
            order = platform.get(KillClient(platform.peers).lower(self._by, meant, reason, operator, signed))
        plain: OrderView = msgspec.to_builtins(order)
        return plain
