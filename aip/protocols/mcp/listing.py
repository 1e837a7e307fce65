"""Names and paginates the capabilities that agents offer to an MCP client as tools, resources and prompts. Does no I/O.

A capability is a tool, unless its agent marks it as a resource or a prompt (`aip.agent.capability`). Streaming capabilities are
left out, since each kind has one answer.

Tools and prompts are named after their capability. If several agents have the same capability, each name is prefixed with its
agent, so that a name never switches to a different agent:

    greeter.greet                      greet
    greeter.greet, butler.greet        greeter_greet, butler_greet

The names do not depend on the order of the agents. Long names are shortened, since clients prefix them with the server's name.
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

PAGE_BYTES_MAX = 512 * 1024  # Pages are large, because many clients read only the first page.
KEY = "any"  # The KEY in the agent address `TYPE/KEY` when the client names only the type.

Manifest = Mapping[str, Any]
"""An agent class's manifest, as returned by `aip.agent.manifest`."""

Kind = Literal["tool", "resource", "prompt"]
Item = TypeVar("Item", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class MappedCall:
    """The agent call that a client's request maps to.

    `wraps` describes the structured content of a tool's result. True means `{"result": answer}`, and False means the bare
    answer. None means that the result has no structured content.
    """

    agent: str
    capability: str
    arguments: Mapping[str, Any]
    wraps: bool | None = None
    output: Output | None = field(default=None, compare=False)
    key: str = ""  # The idempotency key of an earlier call whose outcome the client wants.


def kind_of(said: Mapping[str, Any]) -> Kind:
    """Return whether a capability is offered as a resource, a prompt or a tool, given its manifest entry."""
    return "resource" if said.get("resource") else "prompt" if said.get("prompt") else "tool"


def offered(manifests: Mapping[str, Manifest], kind: Kind) -> list[tuple[str, str]]:
    """Return the agents' capabilities of one kind, as (agent, capability) pairs."""
    return [
        (name, capability)
        for name, manifest in sorted(manifests.items())
        for capability, spec in sorted(manifest["capabilities"].items())
        if spec.get("kind") != "stream" and not spec.get("named_only") and kind_of(spec) == kind
    ]


def named(found: Sequence[tuple[str, str]]) -> dict[str, tuple[str, str]]:
    """Map each listed name, shortened where necessary, to its (agent, capability). The result is sorted by name."""
    names: dict[str, tuple[str, str]] = {}
    # Assign short names first, so that a shortened name cannot take their place.
    for name, (agent, capability) in sorted(whole_names(found).items(), key=lambda item: len(item[0])):
        # `shortened` replaces the end of a long name with a hash of the name. Kill orders match that hash against the
        # capability's full name. `name` may already be cut off at `NAME_CHARS_MAX`, so recover the full name first.
        uncut = (capability.replace(".", "_"), f"{agent}_{capability}".replace(".", "_"))
        short = shortened(next((full for full in uncut if full[:NAME_CHARS_MAX] == name), name))
        names[name if short in names else short] = (agent, capability)
    return dict(sorted(names.items()))


def whole_names(found: Sequence[tuple[str, str]]) -> dict[str, tuple[str, str]]:
    """Map unshortened tool or prompt names to the (agent, capability) pairs in `found`. Clients may call these names too."""
    plain = {pair: free_name(None, pair[1], ()) for pair in found}
    shared = {name for name, count in Counter(plain.values()).items() if count > 1}
    taken = set(shared)  # A name that several agents share is given to none of them.
    names: dict[str, tuple[str, str]] = {}
    for agent, capability in sorted(found, key=lambda pair: plain[pair] in shared):
        name = free_name(agent, capability, taken)
        taken.add(name)
        names[name] = (agent, capability)
    return dict(sorted(names.items()))


def address(agent: str) -> str:
    return agent if "/" in agent else f"{agent}/{KEY}"


def page(
    items: Iterable[Item], key: Callable[[Item], str], cursor: str | None, size_bytes_max: int
) -> tuple[list[Item], str | None]:
    """Return the page after `cursor` and the next cursor.

    `items` must be sorted by `key`. A bad cursor raises `InvalidPayload`.

    A cursor is the key of the page's last item, so nothing is repeated or skipped if the list changes between pages.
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
    except binascii.Error, UnicodeError:
        raise InvalidPayload(
            f"the cursor {clean(cursor, 100)!r} did not come from a list", hint="begin again without a cursor"
        ) from None
