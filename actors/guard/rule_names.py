"""Finds tools and arguments that a rule refers to but that no known agent has. Such a rule would silently never match."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from aip.base.formats.text_file import nearest
from aip.governance.policy.rule_typos import KnownAgent, typos
from aip.governance.policy.rules import GROUPINGS, Rule, RuleBook, known_field, restricts
from aip.orchestration.conditions import compiled

from .rule_conditions import CONNECTORS
from .rule_needs import Needs


class KnownTool(NamedTuple):
    names: tuple[str, ...]  # The names of the tool's agent.
    capability: str
    described: Mapping[str, Any]  # The capability's entry in a manifest.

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
        if not pattern.startswith(CONNECTORS) and not _named(known, [pattern]):
            message = f"`{pattern}` of {place} matches no known capability"
            if message in near or pattern not in unchecked:
                yield message + near.get(message, "")
    for rule in book.rules:
        yield from _unknown_arguments(rule, _named(tools, rule.capability), dict(_arguments_of(rule)))
        for listed in needs.of(rule).lists:
            if matches := _named(tools, [listed.tool]):
                joined = {path[1]: False for path, _ in listed.joins if path[0] == "args" and len(path) > 1}
                yield from _unknown_arguments(rule, matches, joined)
            else:
                message = f"`{listed.root}.{listed.tool}` of the rule {rule.name} matches no known capability"
                yield "; ".join(
                    filter(None, (message, nearest(listed.tool, [tool.capability for tool in tools])))
                )


def _named(tools: Sequence[KnownTool], patterns: Sequence[str]) -> list[KnownTool]:
    return [tool for tool in tools if restricts(patterns, tool.names, tool.capability)]


def _arguments_of(rule: Rule) -> Iterator[tuple[str, bool]]:
    """Yield each argument that a rule reads, and whether it is optional. The last entry for an argument wins."""
    summed = (rule.total.of, *(key for key in rule.total.by if key not in GROUPINGS)) if rule.total else ()
    references = [
        reference
        for text in (rule.when, rule.unless, *summed)
        if text
        for reference in compiled(text).references
    ]
    yield from ((name, True) for name in rule.origin or ())
    for reference in sorted(references, key=lambda ref: ref.tested):
        if reference.path[0] == "args" and len(reference.path) > 1:
            yield reference.path[1], reference.tested


def _unknown_arguments(rule: Rule, tools: Sequence[KnownTool], read: Mapping[str, bool]) -> Iterator[str]:
    for name, is_optional in read.items():
        lacking = [tool for tool in tools if tool.arguments is not None and name not in tool.arguments]
        if lacking and (not is_optional or len(lacking) == len(tools)):
            known = [*(lacking[0].arguments or ())]
            cure = nearest(name, known) or f"it has {', '.join(known) or 'none'}"
            yield f"the rule {rule.name} reads the argument `{name}`, which {lacking[0].capability} does not have; {cure}"
