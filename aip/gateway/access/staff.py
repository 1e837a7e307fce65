"""An application's staff: people who have entered the console by `Platform.console_link`.

    app.mount("/aip", aip.routes(app="shop", console=True, names=display_names))
    url = platform.console_link(staff.id, app="shop", role="approver")

`ALLOWED` lists the routes that the console's pages use. `aip.routes` serves no other route of operators, and `AuthMiddleware`
refuses all others to the key of such a link, also at a gateway. So staff cannot submit plans, send messages, reach secrets or
prolong their key, and a new route is closed to them by default. On the listed routes, their role applies as usual.

The key travels in a header, which no other site can make a browser send. So the console needs no check of the origin.
"""

from __future__ import annotations

import asyncio
import inspect
import unicodedata
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import TYPE_CHECKING, Any

from starlette.routing import compile_path
from starlette.types import Scope

from ...base.principals import APP, issuer_of, subject_of
from ...client.users import person_of
from ...errors import UsageError
from ...runtime.state.doubt import cut

if TYPE_CHECKING:
    from ...results.approvals import InboxRow

Names = Callable[[list[str]], Mapping[Any, str | None] | Awaitable[Mapping[Any, str | None]]]
Facts = Callable[[Any], Mapping[str, object] | Awaitable[Mapping[str, object] | None] | None]

MOUNTED = "aip.console"  # The key of a `MountedConsole` in the ASGI scope.
NAME_CHARS_MAX = 100
FACTS_MAX = 30  # The most facts about one request.
FACT_CHARS_MAX = 2_000
NAMES_MAX = 200  # The most people in one call of the application's function `names`.
ALLOWED = {
    "GET": """
        console/facts
        about project services spending runs runs/{run} runs/{run}/watch runs/{run}/graph runs/{run}/logs runs/{run}/files
        runs/{run}/items runs/{run}/items/table
        runs/{run}/activity runs/{run}/rehearsal/report runs/{run}/tasks/{task} runs/{run}/tasks/{task}/effects
        runs/{run}/tasks/{task}/input runs/{run}/tasks/{task}/output messages transcripts transcripts/{id} transcripts/{id}/tree
        approvals inbox inbox/files/{sha256} inbox/context inbox/conversation inbox/history inbox/decision inbox/receipt
        chat/agents chat/files/{sha256} chat/memory chat/conversations chat/conversations/{conversation}
        chat/conversations/{conversation}/turns/{turn}/events
        status project/orders messages/failed
    """,
    "POST": """
        console/keys console/names console/people runs/{run}/cancel runs/{run}/pause runs/{run}/resume runs/{run}/retry kill
        kill/lift selections/{verb} approvals/{work}/{approval} effects/{doubt}/resolve
        chat/turns chat/files chat/memory/forget chat/conversations/{conversation}/resume chat/conversations/{conversation}/stop
        chat/conversations/{conversation}/turns/{turn}/rating
    """,
    "PATCH": "chat/conversations/{conversation}",
    "DELETE": "console/session chat/conversations/{conversation}",
}
_PATTERNS = {
    method: [compile_path(f"/v1/{path}")[0] for path in paths.split()] for method, paths in ALLOWED.items()
}


def is_allowed(method: str, path: str) -> bool:
    """Return whether the key of a console link may reach a route."""
    return any(pattern.fullmatch(path.rstrip("/")) for pattern in _PATTERNS.get(method, ()))


@dataclass(frozen=True, slots=True)
class MountedConsole:
    """The arguments of `aip.routes` for its console."""

    app: str | None
    names: Names | None
    facts: Facts | None = None

    @classmethod
    def of(cls, console: bool, app: str | None, names: Names | None, facts: Facts | None) -> MountedConsole:
        """Check the arguments. Raises `UsageError`."""
        if console is not True or any(
            given is not None and (app is None or not callable(given)) for given in (names, facts)
        ):
            raise UsageError(
                "`console` must be True or False, and `names` and `facts` are functions that need `console=True` and `app`",
                hint='write aip.routes(app="shop", console=True, names=display_names)',
            )
        if app is not None:
            person_of(0, app)
        return cls(app, names, facts)

    def marked(self, scope: Scope) -> Scope:
        return {**scope, MOUNTED: self}

    def serves(self, method: str, path: str) -> bool:
        is_page = method in ("GET", "HEAD") and f"{path}/".startswith("/console/")
        return is_page or is_allowed(method, path)

    async def display_names(self, staff: str, people: Sequence[str]) -> dict[str, str]:
        """Ask the application for the names of those `people` who are its users, if `staff` is one too. No name is stored."""
        issuer = f"{APP}/{self.app}"
        by_id = {subject_of(person): person for person in people if issuer_of(person) == issuer}
        if self.names is None or issuer_of(staff) != issuer or not by_id:
            return {}
        names = await _ask(self.names, [*by_id])
        return {
            by_id[str(id)]: str(name)[:NAME_CHARS_MAX]
            for id, name in names.items()
            if name and str(id) in by_id
        }

    async def facts_about(self, staff: str, row: InboxRow) -> dict[str, str]:
        """Ask the application what it knows about a row of the inbox, if `staff` is one of its users. Nothing is stored."""
        issuer = f"{APP}/{self.app}"
        if self.facts is None or issuer_of(staff) != issuer:
            return {}
        user = subject_of(row["person"]) if issuer_of(row["person"]) == issuer else None
        facts = [*(await _ask(self.facts, {**row, "user_id": user}) or {}).items()]
        shown = {
            cut(str(name), NAME_CHARS_MAX): cut(str(value), FACT_CHARS_MAX)
            for name, value in facts[:FACTS_MAX]
        }
        return shown | ({"…": f"and {len(facts) - FACTS_MAX:,} more"} if len(facts) > FACTS_MAX else {})

    async def people_like(self, staff: str, people: Iterable[str], search: str) -> dict[str, str]:
        """Return the names of the application's users among `people` whose name or id has each word of `search`.

        Case and accents do not count. A whole id finds only its user. A user without a name gets "".
        """
        users = sorted({person for person in people if "" != issuer_of(person) == issuer_of(staff)})
        users = [user for user in users if subject_of(user) == search.strip()] or users
        words, found = _plain(search).split(), dict[str, str]()
        for batch in batched(users, NAMES_MAX, strict=False):
            names = await self.display_names(staff, batch)
            for user in batch:
                label = _plain(f"{names.get(user, '')} {subject_of(user)}")
                if words and all(word in label for word in words):
                    found[user] = names.get(user, "")
        return found


async def _ask(function: Callable[[Any], Any], argument: Any) -> Any:
    """Call a function of the application. A plain one runs in a thread."""
    found = await asyncio.to_thread(function, argument)
    return await found if inspect.isawaitable(found) else found


def _plain(text: str) -> str:
    parts = unicodedata.normalize("NFKD", text.casefold())
    return "".join(part for part in parts if not unicodedata.combining(part))
