"""Gives the gateway's callers their names (`aip/projects/names.py`)."""

from __future__ import annotations

import asyncio
import getpass
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ..client.conversations import tenants_with_messages
from ..errors import PlatformUnavailable
from ..principals import is_address
from ..projects import ProjectStore
from ..projects.names import Names, Trusted, names_file
from ..settings import Home
from .settings import Issuer

if TYPE_CHECKING:
    from aip.actors.clients.broker import BrokerClient


class People:
    def __init__(self, home: Home, issuers: Sequence[Issuer], broker: Callable[[], BrokerClient]) -> None:
        self._home, self._file, self._broker = home, names_file(home), broker
        self._trusted = {one.issuer: Trusted(one.issuer, one.name, one.has_staff) for one in issuers}
        self._listing = asyncio.Lock()
        with self._file.changed() as names:
            owner = f"user:{getpass.getuser()}"
            names.settle([*self._trusted.values()], ProjectStore(home).page(), owner, time.time())

    async def spelled(self, person: str) -> str:
        """The name of a key's or a certificate's person."""
        return (await self._names(True)).spelled(person) if is_address(person) else person

    async def of_issuer(self, url: str, subject: str) -> str:
        issuer, trusted = self._trusted[url], [*self._trusted.values()]

        def take() -> None:
            with self._file.changed() as names:
                if names.can_take(issuer, subject, trusted):
                    names.take(issuer, subject)

        if (await self._names("@" in subject or len(trusted) > 1)).can_take(issuer, subject, trusted):
            await asyncio.to_thread(take)
        if url not in (names := self._file.current()).issuers:
            raise PlatformUnavailable(
                f"the name of the issuer {url} is no longer recorded",
                hint="aip gateway down, then aip gateway up",
            )
        return names.person(url, subject)

    async def _names(self, needs_earlier: bool) -> Names:
        def enter(found: Sequence[str]) -> None:
            with self._file.changed() as names:
                names.list_earlier(found)

        if needs_earlier and self._file.current().unlisted is not None:
            async with self._listing:
                if (names := self._file.current()).unlisted is not None:
                    found: list[str] = []
                    for tenant in tenants_with_messages(self._home):
                        found += await self._broker().chat_people(tenant, names.began_at)
                    await asyncio.to_thread(enter, found)
        return self._file.current()
