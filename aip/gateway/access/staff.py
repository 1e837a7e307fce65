"""An application's staff: people who have entered the console by `Platform.console_link`.

    app.mount("/aip", aip.routes(app="shop", console=True, names=display_names))
    url = platform.console_link(staff.id, app="shop", role="operator")

`ALLOWED` lists the routes that the console's pages use. `aip.routes` serves no other route of operators, and `AuthMiddleware`
refuses all others to the key of such a link, also at a gateway. So staff cannot submit plans, send messages, reach secrets or
prolong their key, and a new route is closed to them by default. On the listed routes, their role applies as usual.

The key travels in a header, which no other site can make a browser send. So the console needs no check of the origin.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from starlette.routing import compile_path
from starlette.types import Scope

from ...base.principals import APP, issuer_of, subject_of
from ...client.users import person_of
from ...errors import UsageError

Names = Callable[[list[str]], Mapping[Any, str | None] | Awaitable[Mapping[Any, str | None]]]

MOUNTED = "aip.console"  # The key of a `MountedConsole` in the ASGI scope.
NAME_CHARS_MAX = 100
ALLOWED = {
    "GET": """
        about project services spending runs runs/{run} runs/{run}/watch runs/{run}/graph runs/{run}/logs runs/{run}/files
        runs/{run}/activity runs/{run}/rehearsal/report runs/{run}/tasks/{task} runs/{run}/tasks/{task}/effects
        runs/{run}/tasks/{task}/input runs/{run}/tasks/{task}/output messages transcripts transcripts/{id} transcripts/{id}/tree
        approvals inbox inbox/files/{sha256} inbox/context inbox/conversation inbox/history inbox/decision inbox/receipt
        chat/agents chat/files/{sha256} chat/memory chat/conversations chat/conversations/{conversation}
        chat/conversations/{conversation}/turns/{turn}/events
        status project/orders messages/failed
    """,
    "POST": """
        console/keys console/names runs/{run}/cancel runs/{run}/pause runs/{run}/resume runs/{run}/retry kill
        kill/lift
        selections/{verb}
        approvals/{work}/{approval} effects/{doubt}/resolve restored stranded/{work} messages/retry messages/dismiss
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

    @classmethod
    def of(cls, console: bool, app: str | None, names: Names | None) -> MountedConsole:
        """Check the arguments. Raises `UsageError`."""
        if console is not True or (names is not None and (app is None or not callable(names))):
            raise UsageError(
                "`console` must be True or False, and `names` is a function that needs `console=True` and `app`",
                hint='write aip.routes(app="shop", console=True, names=display_names)',
            )
        if app is not None:
            person_of(0, app)
        return cls(app, names)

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
        found = await asyncio.to_thread(self.names, [*by_id])
        names = await found if inspect.isawaitable(found) else found
        return {
            by_id[str(id)]: str(name)[:NAME_CHARS_MAX]
            for id, name in names.items()
            if name and str(id) in by_id
        }
