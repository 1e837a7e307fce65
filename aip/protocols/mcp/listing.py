"""Lists of what agents offer to an MCP client: the capabilities of each kind, their names, and pages. Pure.

A capability is a tool, unless its agent marks it as a resource or a prompt (`aip.agent.capability`). Streaming capabilities are
left out, since each kind has one answer.

Tools and prompts have the name of the capability; where several agents have the same one, each agent's name comes before it, so
that a name never comes to mean another agent:

    greeter.greet                      greet
    greeter.greet, butler.greet        greeter_greet, butler_greet

The names do not depend on the order of the agents. Long ones are shortened, since clients put the server's name before them.
"""

from __future__ import annotations

import base64
import binascii
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar

from pydantic import BaseModel

from ...base.formats.spelling import shortened
from ...errors import InvalidPayload
from ...models.input.model_tools import NAME_CHARS_MAX, free_name
from .schemas import Output
from .untrusted import clean

PAGE_BYTES_MAX = 512 * 1024  # Of a page. Many clients read the first one only, so most lists have one.
KEY = "any"  # The agent of a type that is called where the client names none.

Manifest = Mapping[str, Any]
"""What `aip.agent.manifest` says of an agent class."""

Kind = Literal["tool", "resource", "prompt"]
Item = TypeVar("Item", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class Call:
    """What a client's request means. `wraps`: the answer is the `result` of a tool's structured content; None: it has none."""

    agent: str
    capability: str
    arguments: Mapping[str, Any]
    wraps: bool | None = None
    output: Output | None = field(default=None, compare=False)
    key: str = ""  # Of an earlier call whose outcome is wanted (`waiting_calls`).


def kind_of(said: Mapping[str, Any]) -> Kind:
    """What a capability is offered as, by its description."""
    return "resource" if said.get("resource") else "prompt" if said.get("prompt") else "tool"


def offered(manifests: Mapping[str, Manifest], kind: Kind) -> list[tuple[str, str]]:
    """The agents' capabilities of a kind, as (agent, capability)."""
    return [
        (name, capability)
        for name, manifest in sorted(manifests.items())
        for capability, said in sorted(manifest["capabilities"].items())
        if said.get("kind") != "stream" and not said.get("named_only") and kind_of(said) == kind
    ]


def named(found: Sequence[tuple[str, str]]) -> dict[str, tuple[str, str]]:
    """The capabilities by the names that are listed, in the order of these."""
    names: dict[str, tuple[str, str]] = {}
    # Short names first: a shortened one must not take their place.
    for name, (agent, capability) in sorted(whole_names(found).items(), key=lambda one: len(one[0])):
        # A model's name is cut without a digest, which kill orders could not tell from others.
        uncut = (capability.replace(".", "_"), f"{agent}_{capability}".replace(".", "_"))
        short = shortened(next((one for one in uncut if one[:NAME_CHARS_MAX] == name), name))
        names[name if short in names else short] = (agent, capability)
    return dict(sorted(names.items()))


def whole_names(found: Sequence[tuple[str, str]]) -> dict[str, tuple[str, str]]:
    """The capabilities by their names before these are shortened. Calls may use them too."""
    plain = {one: free_name(None, one[1], ()) for one in found}
    shared = {name for name, count in Counter(plain.values()).items() if count > 1}
    taken = set(shared)  # From the outset, so that none of the agents gets it.
    names: dict[str, tuple[str, str]] = {}
    for agent, capability in sorted(found, key=lambda one: plain[one] in shared):
        name = free_name(agent, capability, taken)
        taken.add(name)
        names[name] = (agent, capability)
    return dict(sorted(names.items()))


def address(agent: str) -> str:
    return agent if "/" in agent else f"{agent}/{KEY}"


def page(
    items: Iterable[Item], key: Callable[[Item], str], cursor: str | None, size_bytes_max: int
) -> tuple[list[Item], str | None]:
    """The items behind `cursor`, and the cursor of the next page. The items are sorted by `key`. Raises `InvalidPayload`.

    A cursor is the key of the last item, so a list that changes between two pages repeats nothing and leaves out nothing.
    """
    after = "" if cursor is None else _key_in(cursor)
    rest = [item for item in items if key(item) > after]
    size_bytes = 0
    for count, item in enumerate(rest):
        size_bytes += len(item.model_dump_json(by_alias=True, exclude_none=True))
        if count and size_bytes > size_bytes_max:
            return rest[:count], base64.urlsafe_b64encode(key(rest[count - 1]).encode()).decode()
    return rest, None


def _key_in(cursor: str) -> str:
    try:
        return base64.b64decode(cursor.encode(), altchars=b"-_", validate=True).decode()
    except (binascii.Error, UnicodeError):
        raise InvalidPayload(
            f"no list has given the cursor {clean(cursor, 100)!r}", hint="begin again without a cursor"
        ) from None
