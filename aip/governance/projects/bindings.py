"""Binds each account at a token issuer to the user name with which it first signed in.

An address or a user name can change, and can pass to another account. A bound account stays the same person even if its name
changes, and no other account of the issuer can become that person. Only `aip gateway unbind` and `aip erase` end a binding.
"""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple

import msgspec

from ...base.principals import folded, is_same

BOUND_MAX = (
    # The maximum number of account bindings per token issuer. Each adds about 80 bytes to a file that is read in full.
    50_000
)


class Account(NamedTuple):
    name: str  # The user name as it appears in the sign-in token.
    id: str  # The account's stable id, or "" if the name needs no binding.
    # Which token claims supply `name` and `id`. Accounts that were recorded with other claims are ignored.
    claims: str


class Bindings(msgspec.Struct, dict=True):
    claims: str
    names: dict[str, str] = {}  # Maps each account's id to the user name with which it first signed in.

    @cached_property
    def _taken(self) -> set[str]:
        return set(map(folded, self.names.values()))

    @property
    def is_full(self) -> bool:
        return len(self.names) >= BOUND_MAX

    def name_of(self, account: Account) -> str:
        """Return the name to use for the account, or "" if the name in its token is bound to another account."""
        if (bound := self.names.get(account.id)) is None:
            return "" if folded(account.name) in self._taken else account.name
        return account.name if is_same(bound, account.name) else bound

    def is_new(self, account: Account) -> bool:
        """Return whether `bind` would record the account."""
        return bool(
            account.id and account.id not in self.names and not self.is_full and self.name_of(account)
        )

    def bind(self, account: Account) -> None:
        if self.is_new(account):
            self.names[account.id] = account.name
            self._taken.add(folded(account.name))
