"""Lets a member of an application's staff into the console that `aip.routes` serves, and signs them out again.

The link holds a one-time code (`aip/governance/projects/sign_in.py`). `aip/gateway/access/staff.py` confines the code's key.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from typing import get_args

from aip.actors.clients.audit import AuditClient

from ..errors import UsageError
from ..governance.audit.entry import batch_by
from ..governance.projects import DEFAULT, ProjectStore, Role
from ..governance.projects.project_store import Page, ProjectChange
from ..governance.projects.sign_in import CONVERSATIONS_SCOPE, STAFF_SCOPE, end_all, new_code
from .connection import Connection
from .interface import whoami
from .users import StaffRole, UserId, person_of

ROLES = get_args(StaffRole)
SCOPES = ("runs", "agents", "status", "kill", STAFF_SCOPE)
# A browser takes `//HOST` and `/\HOST` for another site, which would get the code.
_MOUNT = re.compile(r"(https?://[^/\\?#\s]+)?(/[^/\\?#\s]+)*/?")


def console_link(
    platform: Connection, id: UserId, app: str, role: str, reads_conversations: bool, mount: str
) -> str:
    """Store a sign-in code, and return its link. `Platform.console_link` describes the arguments."""
    person = person_of(id, app)
    if role not in ROLES:
        raise UsageError(
            f"a member of staff cannot have the role {role!r:.80}", hint=f"use one of {', '.join(ROLES)}"
        )
    if type(reads_conversations) is not bool:  # The string "false" is truthy, and would give the permission.
        raise UsageError(f"`reads_conversations` must be True or False, not {reads_conversations!r:.80}")
    if not isinstance(mount, str) or not _MOUNT.fullmatch(mount):
        raise UsageError(
            f"`mount` is neither a path nor a URL: {mount!r:.80}", hint='write "/aip" or "https://HOST/aip"'
        )
    scopes = (*SCOPES, CONVERSATIONS_SCOPE) if reads_conversations else SCOPES
    code = _change(
        platform, lambda page: new_code(page, DEFAULT, Role.named(role), person, time.time(), scopes=scopes)
    )
    return f"{mount.rstrip('/')}/console#code={code}"


def console_sign_out(platform: Connection, id: UserId, app: str) -> None:
    person = person_of(id, app)
    _change(platform, lambda page: end_all(page, time.time(), person))


def _change[T](platform: Connection, change: Callable[[Page], T]) -> T:
    def record(changes: Sequence[ProjectChange]) -> None:
        platform.get(AuditClient(platform.peers).enter(batch_by(whoami(), changes, time.time())))

    def store() -> T:
        with ProjectStore(platform.home).changed(record) as page:
            return change(page)

    return platform._across_takeover(store)
