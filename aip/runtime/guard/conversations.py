"""Encodes a conversation's owner in an agent's address. The gateway creates such an agent for one person only.

    address                                agent
    greeter/user:ada+1f0c…                 Ada's greeter. The address holds her name and a hash of the conversation
    greeter/user:ada+1f0c….1-2             an agent that Ada's greeter has spawned
    greeter/RUN.helper:user:ada+1f0c…      a service's agent that receives the forwarded calls of this conversation
    memory/user:ada+1f0c…                  the memory of this conversation
    memory/user:ada+77b2…                  Ada's memory with one agent that has no key. The hash is of that agent's name

The address alone shows who owns the agent, so no table of owners is stored. The guard refuses messages that are sent to the
agent on behalf of anybody else (`actors/guard/principal.py`). The gateway shows the agent only to its owner
(`aip/client/api/privacy.py`).
"""

from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Mapping
from functools import lru_cache

from ...base.ids import ANY, key_as_written, key_of, memory_address, name_in_plan, plain_type, type_of
from ...errors import UsageError

HASH_CHARS = 32  # 128 bits.
NAME_CHARS_MAX = 64  # The longest owner name in an agent key, which has at most 128 characters.
PERSONS_MAX = 10_000  # The size of the cache of owner names.
# A label on a temporary chat's turns, and on the calls and messages that they cause. Its value is the chat's `conversation_key`.
TEMPORARY = "aip.temporary"

_OWNED = re.compile(
    rf"[^/]*/(?:r-[0-9a-z]{{18}}\.[a-z0-9_.-]+:)?(user:.*)\+[0-9a-f]{{{HASH_CHARS}}}(?:\..*)?"
)
_BEGINNING = re.compile(rf"[A-Za-z0-9_.:-]{{0,{NAME_CHARS_MAX - HASH_CHARS}}}")


def conversation_key(person: str, conversation: str) -> str:
    """Return the key of the agent that holds this conversation of a person."""
    about = hashlib.sha256(f"{person}\0{conversation}".encode()).hexdigest()[:HASH_CHARS]
    return f"{owner_name(person)}+{about}"


def own_memory(agent: str, person: str, temporary_chat: str) -> str:
    """Return the address of the memory that `ctx.memory()` opens for `agent`. `person` is "" in work for no person.

    An agent's key names its memory. An agent without a key serves anybody, so its memory depends on the work: a temporary chat
    uses its own, a person has one with each such agent, and other work uses the one that has the agent's name.
    """
    named, name, key = memory_address(agent), name_in_plan(agent), key_as_written(agent)
    is_keyless = key == ANY or (name and not key)
    if not is_keyless or not (temporary_chat or person):
        return named
    own = temporary_chat or conversation_key(person, f"memory {name or plain_type(agent)}")
    return f"{type_of(named)}/{own}"


def may_keep(memory: str, labels: Mapping[str, str]) -> bool:
    """Return whether work with these labels may add to a memory. A temporary chat adds only to those that end with it."""
    return TEMPORARY not in labels or labels[TEMPORARY] == conversation_of(memory)


def check_outside_temporary_chat() -> None:
    """Raise `UsageError` if a client submits a run from a turn that works for a temporary chat."""
    turns = sys.modules.get("aip.runtime.turns.turn")  # A process without this module has no turn.
    if turns and (turn := turns.CURRENT.get()) and TEMPORARY in turn.labels:
        raise UsageError(
            "nothing was started: a temporary chat cannot submit a run, whose records and memories would outlast it",
            hint="begin a chat that is not temporary, or do the work with `ctx.call` or `ctx.send`",
        )


@lru_cache(PERSONS_MAX)
def owner_name(person: str) -> str:
    """Return the form of a person's id that is used in conversation keys. It is unique to that person.

    A long id, such as a DID, is shortened to a prefix and a hash. The result is one character longer than any unshortened name,
    so the two cannot collide.
    """
    try:
        if len(name := key_of(person)) <= NAME_CHARS_MAX:
            return name
    except UsageError:
        pass  # The id is too long for a key, so it is hashed below.
    beginning = _BEGINNING.match(person)
    assert beginning is not None
    digest = hashlib.sha256(person.encode(errors="surrogatepass")).hexdigest()
    return f"{beginning[0]}-{digest}"[: NAME_CHARS_MAX + 1]


def conversation_owner(address: str) -> str:
    """Return the `owner_name` of the person who owns an agent, or "" if the whole project shares the agent."""
    if "+" not in address:
        return ""
    match = _OWNED.fullmatch(address.replace("=2E", "."))  # A service's addresses encode "." as "=2E".
    return match[1] if match else ""


def conversation_of(address: str) -> str:
    """Return the `conversation_key` in the address of a person's agent, or "" if the whole project shares the agent."""
    match = _OWNED.fullmatch(address.replace("=2E", ".")) if "+" in address else None
    return match.string[match.start(1) : match.end(1) + 1 + HASH_CHARS] if match else ""


def conversation_mark(address: str) -> str:
    """Return the hash that identifies the conversation of an agent or a session, or "" if it belongs to none."""
    return address.rpartition("+")[2][:HASH_CHARS] if conversation_owner(address) else ""


def is_of(address: str, person: str) -> bool:
    """Whether an agent belongs to this person."""
    return conversation_owner(address) == owner_name(person)


def is_of_another(address: str, person: str) -> bool:
    """Return whether an agent is owned by someone other than this person."""
    owner = conversation_owner(address)
    return bool(owner) and owner != owner_name(person)
