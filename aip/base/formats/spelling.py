"""Normalises the different spellings of a tool's name.

Servers, plans and chat clients spell the same tool in different ways. A message keeps its sender's spelling, which the receiver
needs. Kill orders, policies, a plan's `may:` lists and the audit log compare the normalised forms:

    function          get-sum    createIssue     GitHub.listRepos      used for
    normal_name       get_sum    create_issue    git_hub.list_repos    kill order targets, dotted prefixes, the audit log
    identity          get_sum    create_issue    git_hub_list_repos    testing whether two names mean the same tool

Models and MCP clients allow no dots in a name, so they see `web.search` as `web_search`. `identity` therefore replaces dots
too.

If two tools of a server have the same identity, a kill order or a permission for one also covers the other. The guard cannot
tell them apart, since it runs in the sender's cell, without the server's tool list. Each tool is still called by its own name.
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache

# MCP clients prefix a tool's name with the server's, and allow 60 or 64 characters in total.
PUBLISHED_CHARS_MAX = 48
# The number of normalised names that each cache holds. Names are cached because checking a message against kill orders or
# permissions normalises its capability's name.
CACHED_MAX = 8_192
_RESERVED = "aip."
_DIGEST_CHARS = 6
_HUMP = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_SEPARATORS = re.compile(r"[^\w.]+")


@lru_cache(CACHED_MAX)
def normal_name(name: str) -> str:
    """Return the name in snake case. Dots are kept, since they separate domains."""
    words = _SEPARATORS.sub("_", _HUMP.sub("_", name).lower()).strip("_.")
    # The guard always allows capabilities whose name begins with `aip.`. So leave a name like `AIP.start` unchanged: as
    # `aip.start` it would always be allowed.
    return name if not words or words.startswith(_RESERVED) else words


def identity(name: str) -> str:
    """Return the key that all spellings of a tool's name have in common."""
    normal = normal_name(name)
    return normal if normal.startswith(_RESERVED) else normal.replace(".", "_")


def shortened(name: str) -> str:
    """Shorten a name to `PUBLISHED_CHARS_MAX`. A shortened name ends in a digest, which keeps similar names distinct."""
    if len(name) <= PUBLISHED_CHARS_MAX:
        return name
    digest = hashlib.sha256(identity(name).encode(errors="replace")).hexdigest()[:_DIGEST_CHARS]
    return f"{name[: PUBLISHED_CHARS_MAX - _DIGEST_CHARS - 1]}_{digest}"


def spelled(capability: str) -> dict[str, str]:
    """Return audit log fields: `capability` holds the normalised name, and `spelled` the original name if that differs."""
    normal = normal_name(capability)
    return {"capability": normal} if normal == capability else {"capability": normal, "spelled": capability}
