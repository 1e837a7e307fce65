"""Lets the accounts of the platform's own machine share their idempotency keys.

A message's key begins with its sender. So a local account's message is also looked up under the names of the others.
"""

from __future__ import annotations

from collections.abc import Mapping

from .message_limits import Ahead
from .states import Message


class LocalKeys:
    def __init__(self) -> None:
        self._senders: set[str] = set()

    def others(self, message: Message) -> list[str]:
        """Remember a local sender, and return the other ones. Return none for any other sender."""
        if not message.is_local:
            return []
        self._senders.add(message.sender)
        return sorted(self._senders - {message.sender})

    def first(
        self, message: Message, ids: Mapping[str, str], stored: Mapping[str, Message], ahead: Ahead | None
    ) -> Message | None:
        """Return the message that has had this one's key, in the batch `ahead` or among those whose `ids` are known by key."""
        own = message.key.removeprefix(message.sender)
        for key in (message.key, *(other + own for other in self.others(message))) if message.key else ():
            if ahead and key in ahead.by_key:
                return ahead.by_key[key]
            if (id := ids.get(key)) and not (ahead and id in ahead.forgotten):
                return stored[id]
        return None
