"""Blanks the results in a person's receipts of transactions (`aip/agent/transactions.py`), as a part of their erasure.

The receipts lie in the application's databases, and name no person. The audit log leads to them: each `effect.begun` of a
transaction has its person, its function, and the agent and key from which its receipt's id follows. Only the cells that host
the code can connect to those databases, so they run the statement.

The erasure then destroys the key that opens those entries. So its entry `person.erased` carries the ids that are left, and the
next erasure begins with them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from itertools import batched
from typing import TYPE_CHECKING, Any, NamedTuple

from aip.actors.clients.cell import CellClient

from ..agent.transactions import erasure_sql, receipt_id
from ..base.ids import plain_type, project_of
from ..base.principals import is_same
from ..errors import AIPError
from ..governance.audit.content import CONTENT
from ..governance.audit.entry_fields import EFFECT_BEGUN
from ..governance.audit.erasure import Disclosure
from ..governance.audit.segments import entries
from ..orchestration.platform_ledger import pseudonym
from ..runtime.guard.conversations import is_of
from ..runtime.state.owners import OwnedAgents

if TYPE_CHECKING:
    from .connection import Connection
    from .mentions import Kept

ERASED_AT_ONCE_MAX = 500
TABLE = "table:aip_receipts"


class Receipt(NamedTuple):
    id: str  # This is empty if the key of its effect can no longer be read.
    project: str
    kind: str  # The class of the agent, as in its address.
    function: str  # An earlier release has not logged this.


class Receipts:
    """The receipts of a person, their `runs` and their agents that may have a result. The constructor reads the audit log."""

    def __init__(self, platform: Connection, owned: OwnedAgents, runs: Collection[str]) -> None:
        self._platform, self._read_until, person = platform, -1, owned.person
        disclosed: Callable[[dict[str, Any]], dict[str, Any]] = Disclosure.of(platform.home).disclosed
        found, subject = dict[Receipt, int](), pseudonym(person)
        # Others have caused these. An earlier erasure may not have known that their agents are the person's.
        at_their_agents = list[Receipt]()
        for entry in entries(platform.home.audit):
            self._read_until, facts = entry["index"], entry["detail"]
            if entry["kind"] == EFFECT_BEGUN and facts.get("is_transaction"):
                agent, by = entry["subject"], facts.get("person")
                if is_same(by, person) if by else is_of(agent, person) or facts.get("run") in runs:
                    found[_receipt_of(agent, disclosed(entry)["detail"])] = entry["index"]
                elif agent in owned:
                    at_their_agents.append(_receipt_of(agent, disclosed(entry)["detail"]))
            elif (entry["kind"], entry["subject"]) == ("person.erased", subject) and "receipts" in (
                detail := disclosed(entry)["detail"]
            ):
                found = {receipt: index for receipt, index in found.items() if index > detail["read_until"]}
                found |= {Receipt(*row): entry["index"] for row in detail["receipts"]}
        self._all = self._left = [*dict.fromkeys((*found, *at_their_agents))]

    def erase(self) -> int:
        """Have the cells blank the receipts that they can reach, and return their number."""
        platform, count = self._platform, 0
        membership = platform.get(platform.orchestrator.membership())
        for pool, project in {pool: project_of(kind) for kind, pool in membership.types.items()}.items():
            hosted = {plain_type(kind) for kind, of_pool in membership.types.items() if of_pool == pool}
            # A class may have been renamed, but only its own pool can vouch for a function without a name.
            wanted = [
                receipt
                for receipt in self._left
                if receipt.id and receipt.project == project and (receipt.function or receipt.kind in hosted)
            ]
            cells = [
                cell.cell_id for cell in membership.pools.get(pool, ()) if cell.cell_id.startswith("cell-")
            ]
            for batch in batched(wanted if cells else (), ERASED_AT_ONCE_MAX, strict=False):
                request = CellClient(platform.peers, cells[0]).erase_receipts(
                    sorted({receipt.kind for receipt in batch}),
                    {receipt.id: receipt.function for receipt in batch},
                )
                with suppress(AIPError):  # These receipts are then reported as kept.
                    blanked, settled = platform.get(request)
                    count, done = count + blanked, set(settled)
                    self._left = [receipt for receipt in self._left if receipt.id not in done]
        return count

    def handed_on(self, *, is_work_left: bool) -> dict[str, Any]:
        """Return the detail of the entry `person.erased`. Work that is left may still commit a receipt that was not found."""
        return {
            "receipts": [*map(list, self._all if is_work_left else self._left)],
            "read_until": self._read_until,
        }

    def kept(self) -> Iterator[Kept]:
        groups = defaultdict[tuple[str, bool], list[str]](list)
        for receipt in self._left:
            groups[receipt.function or receipt.kind, bool(receipt.id)].append(receipt.id)
        for (name, is_known), ids in groups.items():
            if is_known:
                what = f"the results in their receipts of {name}, whose database was not reached ({len(ids)})"
                yield (
                    what,
                    f"start its service and repeat this command; or run there: {erasure_sql(ids)}",
                    [TABLE],
                )
            else:
                what = f"the results in their receipts of {name}, whose keys the audit log no longer shows"
                yield what, "`remove_receipts` deletes them once they are old enough", [TABLE]


def _receipt_of(agent: str, detail: Mapping[str, Any]) -> Receipt:
    is_masked = CONTENT in detail and "~" in detail["key"]
    id = "" if is_masked else receipt_id(agent, detail["key"])
    return Receipt(id, project_of(agent), plain_type(agent), detail.get("transaction", ""))
