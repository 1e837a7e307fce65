"""Selects work in the lists of messages and of transcripts. Both lists give these words the same meaning:

    agent              `SERVICE.AGENT`, `AGENT` or `SERVICE`, each with an optional `/KEY`; or any address from a list
    person             the person for whom the work is done, with or without `user:`
    state              one of that list's states
    since_s, until_s   a period in which the work was under way: it began by the end, and last changed after the start

A name matches every version of the agent's code, and each spelling of its address (`addresses.py`). `SERVICE` means all its
agents, unless one of them has the same name.

A filter only removes rows from what its reader may see. Both lists are sorted newest first. A page that is not the last has a
cursor `next`, which the reader passes as `before`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from ..base.ids import escaped, key_as_written, name_in_plan, plain_type
from ..errors import UsageError


class WorkFilter(msgspec.Struct, frozen=True, omit_defaults=True):
    """A filter for messages or transcripts. Each field that is set narrows the list."""

    agent: str = ""
    person: str = ""
    state: str = ""
    since_s: float = 0.0
    until_s: float = 0.0

    def __post_init__(self) -> None:
        if not 0 <= self.since_s <= (self.until_s or float("inf")):
            raise UsageError(
                "not a period: it ends before it begins, or one of its ends is not a time since 1970",
                hint="give the earlier time as `since`, and the later one as `until`",
            )
        name, slash, key = escaped(self.agent).partition("/")
        if slash and not (name and key):
            raise UsageError(
                f"the agent's {'key' if name else 'name'} is missing: {self.agent[:80]!r}",
                hint="write AGENT or AGENT/KEY, such as shop.order/A17",
            )

    def overlaps(self, began_s: float, changed_s: float) -> bool:
        """Return whether work that began and last changed at these times was under way in the period."""
        return self.since_s <= changed_s and (not self.until_s or began_s <= self.until_s)


class AgentPattern(NamedTuple):
    """The `agent` of a filter, resolved. Without a `name` it matches every address."""

    name: str = ""
    key: str = ""
    # The address of a run's agent names the run, but not the plan. So this maps each run of the named plan to the agent that
    # is meant there, or to "" for all.
    runs: Mapping[str, str] = {}
    is_agent: bool = False  # The plan `name` has an agent of that name, which is meant.

    @classmethod
    def of(cls, agent: str) -> AgentPattern:
        """Parse the `agent` of a filter, without looking up any runs."""
        return cls(name_in_plan(agent) or plain_type(agent), key_as_written(escaped(agent)))

    def fits(self, address: str) -> bool:
        if self.key and key_as_written(address) != self.key:
            return False
        if name := name_in_plan(address):
            run = address.partition("/")[2].partition(".")[0]
            return self.name in ("", name) or self.runs.get(run) in ("", name)
        name = plain_type(address)  # A service's public address has the type `SERVICE.AGENT`.
        is_in_service = not self.is_agent and name.startswith(f"{self.name}.")
        return self.name in ("", name, name.partition(".")[2]) or is_in_service
