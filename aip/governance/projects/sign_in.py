"""One-time codes with which the browser of `aip console` gets an access key.

    `new_code`    enters a key without a secret, which opens nothing, and returns its code
    `exchange`    gives the key its secret, for the first one who shows the code within `CODE_S`
    `end_all`     revokes these keys: `aip down`

If a code comes twice, one of the two came from somebody else, so the key ends. It also ends with its `parent`, the key of the
person who asked for the code.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import msgspec

from .project import AccessKey, KeyRefused, Role, digest_of, mint
from .project_store import Page

CODE_S = 60.0  # From the command to the page that the browser opens.
KEY_S = 12 * 3_600.0  # A working day.
CODE_CHARS_MAX = 200
# Browsers of one end user, who must not use up the platform's keys. The oldest is signed out.
OF_END_USER_MAX = 10


def new_code(
    page: Page,
    project: str,
    role: Role,
    person: str,
    now: float,
    *,
    parent: str = "",
    scopes: tuple[str, ...] = (),
    may: tuple[str, ...] = (),
    attributes: Mapping[str, Any] = MappingProxyType({}),
) -> str:
    _forget_ended(page, now)
    if role < Role.VIEWER:
        own = [
            key.id
            for key in page.keys.values()
            if _is_of_console(key) and (key.project, key.person, key.role) == (project, person, role)
        ]
        for name in own[: 1 - OF_END_USER_MAX]:
            del page.keys[name]
    record, shown = mint(
        project, role, person, now, lasts_s=CODE_S, scopes=scopes, may=may, attributes=attributes
    )
    code = shown.partition("_")[2]
    page.add_key(msgspec.structs.replace(record, digest="", code=digest_of(code), parent=parent))
    return code


def exchange(page: Page, code: str, now: float, lasts_s: float = KEY_S) -> str | KeyRefused:
    """The key for a code. A refusal is returned, not raised, since the page may have changed with it."""
    known = page.keys.get(code[:CODE_CHARS_MAX].partition("_")[0])
    if known is None or not known.code or not hmac.compare_digest(known.code, digest_of(code)):
        return KeyRefused("this code is not known here", hint="run `aip console` again")
    if known.digest and not known.revoked_at:
        page.keys[known.id] = msgspec.structs.replace(known, revoked_at=now)
    if known.digest:
        return KeyRefused(
            "this code was used before, so the key that it gave is revoked", hint="run `aip console` again"
        )
    if known.state(now) != "good":
        return KeyRefused(
            f"this code has expired: it is valid for {CODE_S:g} s", hint="run `aip console` again"
        )
    fresh, shown = mint(known.project, known.role, known.person, now, lasts_s=lasts_s)
    page.keys[known.id] = msgspec.structs.replace(known, digest=fresh.digest, expires_at=fresh.expires_at)
    return shown.replace(fresh.id, known.id, 1)


def is_open(page: Page, now: float) -> bool:
    """Whether a console has a key."""
    return any(_is_of_console(key) and key.state(now) == "good" for key in page.keys.values())


def end_all(page: Page, now: float) -> None:
    """Revoke all keys of consoles."""
    for name in list(page.keys):
        end(page, name, now)


def end(page: Page, name: str, now: float) -> None:
    """Revoke a key, if it is that of a console."""
    if (key := page.keys.get(name)) and _is_of_console(key) and key.state(now) == "good":
        page.keys[name] = msgspec.structs.replace(key, revoked_at=now)


def _is_of_console(key: AccessKey) -> bool:
    return bool(key.code)


def _forget_ended(page: Page, now: float) -> None:
    """Delete console keys that are no longer valid, which would fill the file."""
    for key in [one for one in page.keys.values() if _is_of_console(one) and one.state(now) != "good"]:
        del page.keys[key.id]
