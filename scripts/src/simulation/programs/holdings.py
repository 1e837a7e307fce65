"""The `State` of the programs. It is no part of one, since a process has both versions of that, and a record names only one."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from .outside import Declined, arrived, looks_at


@dataclass
class Holdings:
    balance: int = 100
    busy: int = 0
    stage: str = "new"
    history: list[str] = field(default_factory=list)
    jobs: list[str] = field(default_factory=lambda: ["a", "b"])
    accounts: dict[str, dict[str, int]] = field(default_factory=dict)
    tally: Counter[str] = field(default_factory=Counter)
    recent: deque[str] = field(default_factory=deque)

    def shown(self) -> dict[str, Any]:
        return vars(self) | {"tally": dict(self.tally), "recent": list(self.recent)}

    # These changes commute.

    def take(self, usd: int) -> None:
        self.balance -= usd

    def occupy(self, count: int) -> None:
        self.busy += count

    def enter(self, text: str) -> None:
        self.history.append(text)

    def credit(self, name: str, usd: int) -> None:
        self.accounts.setdefault(name, {"usd": 0})["usd"] += usd

    def count(self, site: int) -> None:
        self.tally["calls"] += site
        self.recent.append(f"entry {site}")

    def overdraw(self, usd: int) -> None:
        """Raise after a change, which must not last."""
        self.take(usd)
        raise Declined("too little money")

    # These depend on the messages that have come before them.

    def grant(self, site: int) -> bool:
        looks_at(site)
        if is_granted := 95 <= self.balance < 1000:
            self.take(10)
        return is_granted

    def double(self, site: int) -> int:
        looks_at(site)
        self.balance *= 2
        return self.balance

    def move_on(self, site: int) -> None:
        looks_at(site)
        self.stage = f"stage {site}"

    def next_job(self, site: int, number: int) -> str:
        looks_at(site, number)
        return self.jobs.pop(0) if self.jobs else ""

    def receive(self, number: int) -> None:
        """The change of another message."""
        arrived(number)
        self.take(-1000 * number)
        self.stage = f"visited {number}"
        self.enter(f"visitor {number}")
        self.jobs.append(f"job{number}")
        self.credit("ada", 1000 * number)
        self.count(1000 * number)
