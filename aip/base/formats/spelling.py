"""The spellings of one tool. Pure.

Servers, plans and chat clients write the same tool in different ways. A message keeps the spelling of its sender, which its
receiver needs. Kill orders, policies, `may` and the audit log compare what these functions make of it:

    function          get-sum    createIssue     GitHub.listRepos      used for
    normal_name       get_sum    create_issue    git_hub.list_repos    targets of kill orders, domains, the audit log
    identity          get_sum    create_issue    git_hub_list_repos    whether two names mean the same tool

Models and MCP clients take no dots in a name, so `web.search` reaches them as `web_search`, and `identity` has none either.

Two tools of one server with the same identity are both stopped by an order and both covered by a grant: the guard decides in the
sender's cell, which does not know the server's list. Each is still called under its own name.
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache

PUBLISHED_CHARS_MAX = (
    48  # MCP clients put the server's name before a tool's, and allow 60 or 64 characters in all.
)
CACHED_MAX = 8_192  # Names of one process, which every message under a kill order or `may` asks for.
_RESERVED = "aip."
_DIGEST_CHARS = 6
_HUMP = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_SEPARATORS = re.compile(r"[^\w.]+")


@lru_cache(CACHED_MAX)
def normal_name(name: str) -> str:
    """The name in lower case with `_` between its words. Dots stay, since they end domains."""
    words = _SEPARATORS.sub("_", _HUMP.sub("_", name).lower()).strip("_.")
    # Policies and `may` let the platform's own capabilities pass, so `AIP.start` must not become one.
    return name if not words or words.startswith(_RESERVED) else words


def identity(name: str) -> str:
    """The text that all spellings of a tool share."""
    normal = normal_name(name)
    return normal if normal.startswith(_RESERVED) else normal.replace(".", "_")


def shortened(name: str) -> str:
    """The name within `PUBLISHED_CHARS_MAX`. A longer one ends in a digest, so that it stays apart from similar ones."""
    if len(name) <= PUBLISHED_CHARS_MAX:
        return name
    digest = hashlib.sha256(identity(name).encode(errors="replace")).hexdigest()[:_DIGEST_CHARS]
    return f"{name[: PUBLISHED_CHARS_MAX - _DIGEST_CHARS - 1]}_{digest}"


def spelled(capability: str) -> dict[str, str]:
    """The fields of a capability in the audit log: its normal name, and the sender's spelling where that differs."""
    normal = normal_name(capability)
    return {"capability": normal} if normal == capability else {"capability": normal, "spelled": capability}
