"""Makes policy decisions independent of how a tool name (`aip/base/formats/spelling.py`) or an email address is spelled.

Rules compare strings, and a policy may say `get-sum` where a message says `get_sum`. Two steps close that gap. Neither changes
any rule, so they also work for policies that are already stored:

1. `with_all_spellings` adds the other spellings to each list of capabilities in the policy's configuration.
2. `decide_tool` evaluates the policy for each spelling: the sender's, the normalised one, and those in the bundle.

The decisions are then combined. A spelling counts only if some rule reacts to it: its decision must differ from that for a
made-up name. If one of these spellings is denied, the call is denied. Otherwise the obligations of all of them apply. So a
grant of `get_sum` also allows `get-sum`, and a rule against `get-sum` also denies `get_sum`. Most capabilities have one
spelling, and cost one decision.

A person's email address is evaluated likewise, in each capitalisation that the bundle uses (`decide_person`). AIP cannot see
the strings in an external OPA server's policy. So `ask_for_person` queries such a server with each known spelling of the
person's address.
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

NAME_CHARS_MAX = 256  # Longer strings in a bundle cannot be tool names, which MCP limits to 128 characters.
BUNDLES_KEPT = 8
PEOPLE_KEPT = 4_096
_UNNAMED = "\N{NO-BREAK SPACE}"  # A capability that no rule names.
# These keys of the shipped policy's configuration hold lists of capabilities.
_LISTS = frozenset({"capabilities", "actions"})
_DOMAIN = ".*"


def decide_tool(bundle: Bundle, input: Any, decide: Callable[[Any], Decision]) -> Decision:
    """Evaluate an `Input` or a plain document under every spelling of its capability, and combine the decisions."""
    sent = _tool_in(input)
    names = dict.fromkeys((sent, normal_name(sent), *_spellings(bundle).get(identity(sent), ())))
    if len(names) == 1:
        return decide(input)
    decisions = [decide(_asking_for(input, name)) for name in names]
    return _strictest(decisions, decide(_asking_for(input, _UNNAMED)))


def decide_person(bundle: Bundle, input: Input, decide: Callable[[Input], Decision]) -> Decision:
    """Evaluate the policy for each capitalisation of the person's email address that appears in the bundle.

    Returns the combined decision.
    """
    ids = spellings_of_person(bundle, input.principal.id)
    if len(ids) == 1:
        return decide(input)
    *decisions, unnamed = (decide(_as_of(input, id)) for id in (*ids, unlisted_spelling(ids)))
    return _strictest(decisions, unnamed)


async def ask_for_person(input: Input, stored: str, ask: Callable[[Input], Awaitable[Decision]]) -> Decision:
    """Query an OPA server through `ask` for each known spelling of the person's id, and combine the decisions.

    `stored` is the spelling under which the platform stores the person's data.
    """
    spellings = input.principal.id, stored, str(input.principal.attributes.get(AS_SENT, ""))
    ids = [id for id in dict.fromkeys(spellings) if is_same(id, spellings[0])]
    if len(ids) == 1:
        return await ask(input)
    *decisions, unnamed = answers = [await ask(_as_of(input, id)) for id in (*ids, unlisted_spelling(ids))]
    return next(filter(is_fault, answers), None) or _strictest(decisions, unnamed)


def _as_of(input: Input, id: str) -> Input:
    return msgspec.structs.replace(input, principal=msgspec.structs.replace(input.principal, id=id))


@lru_cache(PEOPLE_KEPT)
def spellings_of_person(bundle: Bundle, id: str) -> list[str]:
    return spellings_by(_address_parts(bundle), id) if is_address(id) else [id]


def _strictest(decisions: list[Decision], unnamed: Decision) -> Decision:
    counting = [decision for decision in decisions if _outcome(decision) != _outcome(unnamed)] or decisions[
        :1
    ]
    if denied := next((decision for decision in counting if not decision.allow), None):
        return denied
    owed: list[dict[str, Any]] = []
    for decision in counting:
        owed += [obligation for obligation in decision.obligations if obligation not in owed]
    return msgspec.structs.replace(counting[0], obligations=tuple(owed))


def with_all_spellings(bundle: Bundle) -> Mapping[str, Any]:
    """Return the bundle's data, with other spellings (`get-sum` for `get_sum`) added to each configured capability list."""
    root = bundle.data.get("aip")
    if not isinstance(root, Mapping) or "config" not in root:
        return bundle.data
    return {**bundle.data, "aip": {**root, "config": _completed(root["config"], _spellings(bundle))}}


def _completed(value: Any, spellings: Mapping[str, tuple[str, ...]], key: str = "") -> Any:
    if isinstance(value, Mapping):
        return {name: _completed(item, spellings, name) for name, item in value.items()}
    if not isinstance(value, list):
        return value
    if key not in _LISTS or not all(isinstance(item, str) for item in value):
        return [_completed(item, spellings) for item in value]
    names = dict.fromkeys(value)
    for name in value:
        if name.endswith(_DOMAIN):
            names[normal_name(name.removesuffix(_DOMAIN)) + _DOMAIN] = None
        else:
            names |= dict.fromkeys((normal_name(name), *spellings.get(identity(name), ())))
    return list(names)


@lru_cache(BUNDLES_KEPT)
def _spellings(bundle: Bundle) -> Mapping[str, tuple[str, ...]]:
    """Return the strings in a bundle's rules and data, grouped by their normalised tool name."""
    by_identity: defaultdict[str, set[str]] = defaultdict(set)
    for text in _all_texts(bundle):
        if 0 < len(text) <= NAME_CHARS_MAX and "*" not in text:
            by_identity[identity(text)].add(text)
    return {name: tuple(sorted(texts)) for name, texts in by_identity.items()}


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
        for item in value.values():
            yield from texts_in(item)
    elif isinstance(value, list):
        for item in value:
            yield from texts_in(item)


def _tool_in(input: Any) -> str:
    """Return the tool name in a policy input: its `capability`, or "" if the input is about an effect through a connector."""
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
    """Return a decision's comparable parts. The reason texts are left out, since they quote the capability."""
    return decision.allow, {reason.rule for reason in decision.reasons}, decision.obligations
