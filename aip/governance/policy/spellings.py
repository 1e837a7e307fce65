"""Decisions that hold under every spelling of a tool (`aip/base/formats/spelling.py`), and of an e-mail address. Pure.

Rules compare texts, and a policy may say `get-sum` where a message says `get_sum`. Two steps close that gap, without a change to
any rule, so they also hold for policies that are stored already:

    the configuration   each list of capabilities gets the other spellings of its names (`with_all_spellings`)
    the decision        is asked for each spelling: the sender's, the normal one, and those in the bundle (`decide_tool`)

A spelling counts if its decision differs from that for a name which no rule has. Among those that count, a denial wins, and
the obligations of all are owed. So a grant of `get_sum` allows `get-sum`, although nothing grants that text, and a rule against
`get-sum` denies `get_sum`, although nothing forbids that text. Most capabilities have one spelling, and cost one decision.
A person's address is decided alike, in each spelling that the bundle has for it or for a part of it (`decide_person`).
The texts of a central server are not known, so it is asked in each spelling that the person has come with (`ask_for_person`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any

import msgspec

from ...base.formats.spelling import identity, normal_name
from ...base.principals import AS_SENT, address_parts, is_address, is_same, spellings_by, unlisted_spelling
from ...runtime.envelope import OWN
from .bundle import Bundle
from .decision import Decision, is_fault
from .input import Input
from .lexer import strings

NAME_CHARS_MAX = 256  # Longer texts of a bundle are no names: MCP allows a tool 128 characters.
BUNDLES_KEPT = 8
PEOPLE_KEPT = 4_096
_UNNAMED = "\N{NO-BREAK SPACE}"  # A capability that no rule names.
_LISTS = frozenset({"capabilities", "actions"})  # Keys of the shipped policy's configuration.
_DOMAIN = ".*"


def decide_tool(bundle: Bundle, input: Any, decide: Callable[[Any], Decision]) -> Decision:
    """The decision on an `Input` or a plain document, whichever way it and the bundle spell its capability."""
    sent = _tool_in(input)
    names = dict.fromkeys((sent, normal_name(sent), *_spellings(bundle).get(identity(sent), ())))
    if len(names) == 1:
        return decide(input)
    decisions = [decide(_asking_for(input, name)) for name in names]
    return _strictest(decisions, decide(_asking_for(input, _UNNAMED)))


def decide_person(bundle: Bundle, input: Input, decide: Callable[[Input], Decision]) -> Decision:
    """The decision on an input, whatever capitals it and the bundle have in the address of its person."""
    ids = spellings_of_person(bundle, input.principal.id)
    if len(ids) == 1:
        return decide(input)
    *decisions, unnamed = (decide(_as_of(input, id)) for id in (*ids, unlisted_spelling(ids)))
    return _strictest(decisions, unnamed)


async def ask_for_person(input: Input, stored: str, ask: Callable[[Input], Awaitable[Decision]]) -> Decision:
    """A server's decision on an input, whose person is `stored` in this spelling."""
    known = input.principal.id, stored, str(input.principal.attributes.get(AS_SENT, ""))
    ids = [id for id in dict.fromkeys(known) if is_same(id, known[0])]
    if len(ids) == 1:
        return await ask(input)
    *decisions, unnamed = asked = [await ask(_as_of(input, id)) for id in (*ids, unlisted_spelling(ids))]
    return next(filter(is_fault, asked), None) or _strictest(decisions, unnamed)


def _as_of(input: Input, id: str) -> Input:
    return msgspec.structs.replace(input, principal=msgspec.structs.replace(input.principal, id=id))


@lru_cache(PEOPLE_KEPT)
def spellings_of_person(bundle: Bundle, id: str) -> list[str]:
    return spellings_by(_address_parts(bundle), id) if is_address(id) else [id]


def _strictest(decisions: list[Decision], unnamed: Decision) -> Decision:
    counting = [one for one in decisions if _outcome(one) != _outcome(unnamed)] or decisions[:1]
    if denied := next((one for one in counting if not one.allow), None):
        return denied
    owed: list[dict[str, Any]] = []
    for one in counting:
        owed += [duty for duty in one.obligations if duty not in owed]
    return msgspec.structs.replace(counting[0], obligations=tuple(owed))


def with_all_spellings(bundle: Bundle) -> Mapping[str, Any]:
    """The bundle's data, in which each list of capabilities under `aip.config` has all spellings of its names."""
    own = bundle.data.get("aip")
    if not isinstance(own, Mapping) or "config" not in own:
        return bundle.data
    return {**bundle.data, "aip": {**own, "config": _completed(own["config"], _spellings(bundle))}}


def _completed(value: Any, spellings: Mapping[str, tuple[str, ...]], key: str = "") -> Any:
    if isinstance(value, Mapping):
        return {name: _completed(one, spellings, name) for name, one in value.items()}
    if not isinstance(value, list):
        return value
    if key not in _LISTS or not all(isinstance(one, str) for one in value):
        return [_completed(one, spellings) for one in value]
    names = dict.fromkeys(value)
    for name in value:
        if name.endswith(_DOMAIN):
            names[normal_name(name.removesuffix(_DOMAIN)) + _DOMAIN] = None
        else:
            names |= dict.fromkeys((normal_name(name), *spellings.get(identity(name), ())))
    return list(names)


@lru_cache(BUNDLES_KEPT)
def _spellings(bundle: Bundle) -> Mapping[str, tuple[str, ...]]:
    """The texts in the rules and the data of a bundle, by their identity as names of tools."""
    found: defaultdict[str, set[str]] = defaultdict(set)
    for text in _all_texts(bundle):
        if 0 < len(text) <= NAME_CHARS_MAX and "*" not in text:
            found[identity(text)].add(text)
    return {name: tuple(sorted(texts)) for name, texts in found.items()}


@lru_cache(BUNDLES_KEPT)
def _address_parts(bundle: Bundle) -> tuple[str, ...]:
    return address_parts(_all_texts(bundle))


def _all_texts(bundle: Bundle) -> set[str]:
    return {*(text for module in bundle.served for text, _ in strings(module.text)), *texts_in(bundle.data)}


def texts_in(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        yield from value
        for one in value.values():
            yield from texts_in(one)
    elif isinstance(value, list):
        for one in value:
            yield from texts_in(one)


def _tool_in(input: Any) -> str:
    """The capability of a message, or the name of an agent's own effect; "" for the action of a connector."""
    match input:
        case Input():
            return input.capability if input.kind != "effect" or input.target.type == OWN else ""
        case {"kind": kind, "capability": str(capability), "target": {"type": target}}:
            return capability if kind != "effect" or target == OWN else ""
    return ""


def _asking_for(input: Any, capability: str) -> Any:
    if isinstance(input, Input):
        return msgspec.structs.replace(input, capability=capability)
    return {**input, "capability": capability}


def _outcome(decision: Decision) -> tuple[Any, ...]:
    """A decision without its texts, which quote the capability."""
    return decision.allow, {reason.rule for reason in decision.reasons}, decision.obligations
