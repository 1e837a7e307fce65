"""Tells whose data an agent holds, by the `belongs_to` of its class (semantics U5).

An erasure reads the declarations from the manifests, so it finds an agent that has never saved a state. A declaration applies
within a *scope*, and so covers the records that older code has left at the same agent:

    the scope    is that of
    RUN.NAME     an agent of a service, in every version of its code
    a type       any other agent, and the keeper of the keys that hold across a plan's runs (`shared_keys.py`)

A saved state also carries its declared owner, which outlasts the removal of its code.
"""

from __future__ import annotations

import msgspec

from ...base.ids import ANY, key_as_written, served_parts, type_of, unversioned
from ...base.principals import is_same
from .shared_keys import KEYS_OF_PLANS


def declared_owner(pattern: str, key: str) -> str:
    """Return the person whom a `belongs_to` names for the agent with this key, or ""."""
    return "" if key in ("", ANY) else pattern.replace("{key}", key)


class OwnedAgents(msgspec.Struct, frozen=True):
    """The agents that are one person's as a whole. `address in owned` tests an agent."""

    person: str = ""
    patterns: dict[str, str] = {}  # The `belongs_to` of each scope.
    named: list[str] = []  # The addresses of agents that an operator has found to be the person's.

    def __bool__(self) -> bool:
        return bool(self.named) or any(self.patterns.values())

    def __contains__(self, address: str) -> bool:
        if self.named and unversioned(address) in map(unversioned, self.named):
            return True
        return bool(owner := self.owner_of(address)) and is_same(owner, self.person)

    def owner_of(self, address: str) -> str:
        """Return the declared owner of an agent, who may be another person, or ""."""
        if not self.patterns:
            return ""
        run, name, _ = served_parts(address)
        if not (pattern := self.patterns.get(f"{run}.{name}", self.patterns.get(type_of(address)))):
            return ""
        key = key_as_written(address)
        # A keeper has the key in the spelling of a service, which escapes dots.
        return declared_owner(pattern, key.replace("=2E", ".") if address.startswith(KEYS_OF_PLANS) else key)
