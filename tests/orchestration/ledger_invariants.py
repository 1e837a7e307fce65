"""The invariants of a budget's ledger, which `aip/orchestration/budget.py` states."""

from aip.errors import Corrupt
from aip.orchestration.budget import Ledger, add, positive


def check_ledger(ledger: Ledger) -> None:
    """Verify every invariant. Raises `Corrupt`."""
    spent = {name: dict(node.own) for name, node in ledger._accounts.items()}
    reserved: dict[str, dict[str, int]] = {name: {} for name in ledger._accounts}
    for hold in ledger._holds.values():
        add(reserved[hold.account], {unit: hold.outstanding(unit) for unit in hold.granted})
    for name in reversed(ledger._accounts):  # Children were opened after their parents.
        if parent := ledger._accounts[name].parent:
            add(spent[parent], spent[name])
            add(reserved[parent], reserved[name])
    for name, node in ledger._accounts.items():
        if positive(node.spent) != positive(spent[name]):
            raise Corrupt(
                f"{name} has spent {node.spent}, but its own spending and that of its sub-accounts sum to {spent[name]}"
            )
        if positive(node.reserved) != positive(reserved[name]):
            raise Corrupt(
                f"{name} has reserved {node.reserved}, but its open reservations sum to {reserved[name]}"
            )
        for unit, limit in node.limits.items():
            used = node.spent.get(unit, 0) + node.reserved.get(unit, 0)
            if used > limit + node.overrun.get(unit, 0):
                raise Corrupt(
                    f"{name} has used {used} {unit}, more than its limit of {limit} plus its recorded overrun"
                )
