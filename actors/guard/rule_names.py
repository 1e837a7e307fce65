"""Finds tools and arguments that a rule refers to but that no known agent has. Such a rule would silently never match."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from aip.base.formats.text_file import nearest
from aip.governance.policy.rule_typos import KnownAgent, typos
from aip.governance.policy.rules import Rule, RuleBook, known_field, restricts

from .rule_conditions import CALL, CONNECTORS, EFFECT
from .rule_needs import Needs, references_of


class KnownTool(NamedTuple):
    names: tuple[str, ...]  # The names of the tool's agent.
    capability: str
    described: Mapping[str, Any]  # The capability's entry in a manifest.

    @property
    def may_be_effect(self) -> bool:
        """Whether this is anything other than a capability without `effect=True`."""
        is_outside = any(name.startswith(SERVERS) for name in self.names)
        return is_outside or not self.described or bool(self.described.get("effect"))

    @property
    def arguments(self) -> Mapping[str, Any] | None:
        """Return the schemas of the arguments by name, or None if the tool accepts any arguments."""
        schema = self.described.get("input") or {}
        return None if schema.get("additionalProperties") else schema.get("properties")


# The model calls that programs under `aip guard` can make. No plan declares them. They are listed here because
# `aip.models.proxy`, which defines them, is slow to import.
PROXY_CALLS = [
    KnownTool((f"models.{vendor}",), capability, {})
    for vendor, capabilities in (("openai", ("chat", "embed")), ("anthropic", ("chat",)))
    for capability in (*capabilities, "count_tokens", "list")
]
PURCHASE = KnownTool(("offer",), "buy", {})  # A client's purchase, which no plan declares either.
SERVERS = "tools."


def patterns_of(book: RuleBook) -> list[tuple[str, str]]:
    """Return each capability pattern in the rules as (place where it occurs, pattern)."""
    untrusted = book.untrusted
    listed = [(f"the rule {rule.name}", rule.capability) for rule in book.rules]
    listed += [
        (f"`untrusted.{key}`", getattr(untrusted, key)) for key in ("sources", "trusted", "writes", "reads")
    ]
    listed += [
        (f"`untrusted.known.{kind}`", tuple(known_field(field)[0] for field in fields))
        for kind, fields in untrusted.known.items()
    ]
    return [(place, pattern) for place, patterns in listed for pattern in patterns]


def unknown_server_tools(book: RuleBook, tools: Sequence[KnownTool]) -> list[str]:
    """Return the patterns for MCP server tools that match none of `tools`. Only a running server knows its tools."""
    return sorted(
        {
            pattern
            for _, pattern in patterns_of(book)
            if pattern.startswith(SERVERS) and not _named(tools, [pattern])
        }
    )


def unknown_names(book: RuleBook, tools: Sequence[KnownTool], unchecked: Sequence[str] = ()) -> Iterator[str]:
    """Yield a warning whenever a rule in `book` names a tool or argument that is missing from `tools`.

    `unchecked` lists the capability patterns that cannot be verified. Such a pattern gets a warning only if it looks like a
    typo.
    """
    agents = [KnownAgent(tool.names, (tool.capability,)) for tool in tools]
    near = {typo.message: f"; {typo.suggestion}" for typo in typos(book, agents)}
    needs = Needs(book)
    for place, pattern in patterns_of(book):
        known = [*tools, *PROXY_CALLS] if pattern.startswith("models.") else tools
        if pattern.startswith("offer."):
            known = [*tools, PURCHASE]
        if not pattern.startswith(CONNECTORS) and not _named(known, [pattern]):
            message = f"`{pattern}` of {place} matches no known capability"
            if message in near or pattern not in unchecked:
                yield message + near.get(message, "")
    for rule in book.rules:
        judged = _named(tools, rule.capability)
        if needs.of(rule).of_effect:
            judged = [tool for tool in judged if tool.may_be_effect]
            yield from _without_effects(rule, tools)
            yield from _unknown_arguments(rule, judged, dict(_arguments_of(rule, EFFECT)))
        yield from _unknown_arguments(rule, judged, dict(_arguments_of(rule, CALL)))
        for listed in needs.of(rule).lists:
            if matches := _named(tools, [listed.tool]):
                joined = {path[1]: False for path, _ in listed.joins if path[0] == "args" and len(path) > 1}
                yield from _unknown_arguments(rule, matches, joined)
            else:
                message = f"`{listed.root}.{listed.tool}` of the rule {rule.name} matches no known capability"
                yield "; ".join(
                    filter(None, (message, nearest(listed.tool, [tool.capability for tool in tools])))
                )


def _without_effects(rule: Rule, tools: Sequence[KnownTool]) -> Iterator[str]:
    for pattern in rule.capability:
        if (named := _named(tools, [pattern])) and not any(tool.may_be_effect for tool in named):
            yield (
                f"the rule {rule.name} reads `effect.args`, but `{pattern}` names no effect; write `args` for a capability, "
                "or name its ctx.effect and list that name under `runtime_tools`"
            )


def _named(tools: Sequence[KnownTool], patterns: Sequence[str]) -> list[KnownTool]:
    return [tool for tool in tools if restricts(patterns, tool.names, tool.capability)]


def _arguments_of(rule: Rule, wanted: str) -> Iterator[tuple[str, bool]]:
    """Yield each argument that a rule reads of the call or the effect, and whether it is optional. The last entry wins."""
    if wanted == CALL:
        yield from ((name, True) for name in rule.origin or ())
    for reference in sorted(references_of(rule), key=lambda ref: ref.tested):
        root, *path = reference.path if reference.path[0] != "args" else (CALL, *reference.path)
        if root == wanted and len(path) > 1:
            yield path[1], reference.tested


def _unknown_arguments(rule: Rule, tools: Sequence[KnownTool], read: Mapping[str, bool]) -> Iterator[str]:
    for name, is_optional in read.items():
        lacking = [tool for tool in tools if tool.arguments is not None and name not in tool.arguments]
        if lacking and (not is_optional or len(lacking) == len(tools)):
            known = [*(lacking[0].arguments or ())]
            cure = nearest(name, known) or f"it has {', '.join(known) or 'none'}"
            yield f"the rule {rule.name} reads the argument `{name}`, which {lacking[0].capability} does not have; {cure}"
