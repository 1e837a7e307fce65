"""One-time sign-in codes for the web console. `aip console` requests a code, and the browser exchanges it for an access key.

    function     effect
    `new_code`   stores an access key without a secret, and returns a code for it; the key is not usable yet
    `exchange`   creates the key's secret for the first caller who presents the code within `CODE_S`
    `end_all`    revokes all keys that were created by `new_code`; called by `aip down`

If a code is presented twice, it must have leaked, so its key is revoked. Each code is requested with an existing access key,
the `parent`. The new key is valid only as long as its parent is.

An application requests codes for its staff too (`aip/client/console_link.py`). Their keys have the scope `STAFF_SCOPE`.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import msgspec

from .project import AccessKey, KeyRefused, Role, digest_of, mint
from .project_store import Page

CODE_S = 60.0  # A code is valid long enough for the browser to open the page.
KEY_S = 12 * 3_600.0  # A console key is valid for one working day.
STAFF_KEY_S = (
    3_600.0  # The key of an application's staff is brief, since the application may forget to end it.
)
STAFF_SCOPE = "staff"  # A key with this scope reaches only the routes of the console's pages.
CONVERSATIONS_SCOPE = (
    "conversations"  # Staff with this scope may read the conversations of their application's users.
)
CODE_CHARS_MAX = 200
_AGAIN = "run `aip console` again, or get a new link from your application"
# The maximum number of console keys per end user or member of staff, so that none exhausts the platform's keys. The oldest key is
# revoked.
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
    if role < Role.VIEWER or STAFF_SCOPE in scopes:
        key_ids = [
            key.id
            for key in page.keys.values()
            if _is_of_console(key) and (key.project, key.person, key.role) == (project, person, role)
        ]
        for name in key_ids[: 1 - OF_END_USER_MAX]:
            del page.keys[name]
    record, text = mint(
        project, role, person, now, lasts_s=CODE_S, scopes=scopes, may=may, attributes=attributes
    )
    code = text.partition("_")[2]
    page.add_key(msgspec.structs.replace(record, digest="", code=digest_of(code), parent=parent))
    return code


def exchange(page: Page, code: str, now: float, lasts_s: float = KEY_S) -> str | KeyRefused:
    """Exchange a one-time code for an access key.

    Reusing a code revokes its key in `page`. An exception would keep `page` from being saved, so refusals are returned, not
    raised.
    """
    key = page.keys.get(code[:CODE_CHARS_MAX].partition("_")[0])
    if key is None or not key.code or not hmac.compare_digest(key.code, digest_of(code)):
        return KeyRefused("this code is not known here", hint=_AGAIN)
    if key.digest and not key.revoked_at:
        page.keys[key.id] = msgspec.structs.replace(key, revoked_at=now)
    if key.digest:
        return KeyRefused("this code was used before, so the key that it gave is revoked", hint=_AGAIN)
    if key.state(now) != "good":
        return KeyRefused(f"this code has expired: it is valid for {CODE_S:g} s", hint=_AGAIN)
    lasts_s = STAFF_KEY_S if STAFF_SCOPE in key.scopes else lasts_s
    fresh, text = mint(key.project, key.role, key.person, now, lasts_s=lasts_s)
    page.keys[key.id] = msgspec.structs.replace(key, digest=fresh.digest, expires_at=fresh.expires_at)
    return text.replace(fresh.id, key.id, 1)


def is_open(page: Page, now: float) -> bool:
    """Return whether any console key is still valid."""
    return any(_is_of_console(key) and key.state(now) == "good" for key in page.keys.values())


def end_all(page: Page, now: float, person: str = "") -> None:
    """Revoke all console keys and unused codes, or only those of `person`."""
    for key in list(page.keys.values()):
        if person in ("", key.person):
            end(page, key.id, now)


def end(page: Page, name: str, now: float) -> None:
    """Revoke the access key with id `name` in the projects file `page`, if it is a valid key of a console sign-in."""
    if (key := page.keys.get(name)) and _is_of_console(key) and key.state(now) == "good":
        page.keys[name] = msgspec.structs.replace(key, revoked_at=now)


def _is_of_console(key: AccessKey) -> bool:
    return bool(key.code)


def _forget_ended(page: Page, now: float) -> None:
    """Delete the console keys that are no longer valid, so that they do not fill the file."""
    for key in [
        record for record in page.keys.values() if _is_of_console(record) and record.state(now) != "good"
    ]:
        del page.keys[key.id]
