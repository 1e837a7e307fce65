"""Conversations: the agents that the gateway makes for one person each.

    greeter/user:ada+1f0c…                 Ada's conversation with a greeter: her name, and a hash of the conversation
    greeter/user:ada+1f0c….1-2             an agent that it has spawned
    greeter/RUN.helper:user:ada+1f0c…      the agent of a service to which its calls are passed on
    memory/user:ada+1f0c…                  its own memory

The key names the owner, so the address alone decides and nothing is stored. The guard refuses messages to such an agent that are
sent for anybody else (`actors/guard/principal.py`), and the gateway shows it to nobody else (`aip/gateway/privacy.py`).
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache

from ...base.ids import key_of
from ...errors import UsageError

HASH_CHARS = 32  # 128 bits.
NAME_CHARS_MAX = 64  # Of a person's name in a key, which has 128 characters at most.
PERSONS_MAX = 10_000  # In the cache of their names.

_OWNED = re.compile(
    rf"[^/]*/(?:r-[0-9a-z]{{18}}\.[a-z0-9_.-]+:)?(user:.*)\+[0-9a-f]{{{HASH_CHARS}}}(?:\..*)?"
)
_BEGINNING = re.compile(rf"[A-Za-z0-9_.:-]{{0,{NAME_CHARS_MAX - HASH_CHARS}}}")


def conversation_key(person: str, conversation: str) -> str:
    """The key of the agent that has this conversation of a person."""
    about = hashlib.sha256(f"{person}\0{conversation}".encode()).hexdigest()[:HASH_CHARS]
    return f"{owner_name(person)}+{about}"


@lru_cache(PERSONS_MAX)
def owner_name(person: str) -> str:
    """A person as the keys of their conversations name them. No two persons have the same name.

    A long name, such as a DID, is its beginning and its hash, in one character more than any other name has.
    """
    try:
        if len(name := key_of(person)) <= NAME_CHARS_MAX:
            return name
    except UsageError:
        pass  # Too long for any key.
    beginning = _BEGINNING.match(person)
    assert beginning is not None
    digest = hashlib.sha256(person.encode(errors="surrogatepass")).hexdigest()
    return f"{beginning[0]}-{digest}"[: NAME_CHARS_MAX + 1]


def conversation_owner(address: str) -> str:
    """The `owner_name` of the person to whom an agent belongs; "" for an agent that the project shares."""
    if "+" not in address:
        return ""
    found = _OWNED.fullmatch(address.replace("=2E", "."))  # A service escapes the dots of a key.
    return found[1] if found else ""


def conversation_of(address: str) -> str:
    """The `conversation_key` within the address of a person's agent; "" for an agent that the project shares."""
    found = _OWNED.fullmatch(address.replace("=2E", ".")) if "+" in address else None
    return found.string[found.start(1) : found.end(1) + 1 + HASH_CHARS] if found else ""


def is_of(address: str, person: str) -> bool:
    """Whether an agent belongs to this person."""
    return conversation_owner(address) == owner_name(person)


def is_of_another(address: str, person: str) -> bool:
    """Whether an agent belongs to somebody else than this person."""
    owner = conversation_owner(address)
    return bool(owner) and owner != owner_name(person)
