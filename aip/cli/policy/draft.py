"""`aip policy draft`: generates a commented rules.yaml for the tools of a plan."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..framework.command import Command
from ..framework.output import show_value
from ..framework.session import Session

if TYPE_CHECKING:
    from aip.actors.guard.rule_names import KnownTool

DOC_CHARS_MAX = 100
LIMIT = 500  # The example amount in drafted rules.
_PLAIN = re.compile(r"[A-Za-z_][\w.-]*\Z", re.ASCII)
_AMOUNT = re.compile(r"(^|_)(amount|usd|eur|gbp|chf|cents|price|cost|total)($|_)")
_TEXT = re.compile(
    r"(^|_)(body|content|text|message|subject|title|description|note|comment|reason|summary)($|_)"
)
_TIME = re.compile(r"(^|_)(date|day|time|timezone)($|_)")


@click.command(
    "draft",
    cls=Command,
    examples="""
    aip policy draft plan.yaml > rules.yaml
    aip policy draft plan.yaml -o json
    """,
)
@click.argument("path", metavar="PLAN", type=click.Path(path_type=Path))
def draft(session: Session, path: Path) -> None:
    """Print a draft rules.yaml for the tools of a plan, for you to review and edit.

    The command imports the plan's agents and starts its MCP servers. All drafted rules only log, and any entry that would allow
    more is commented out.
    """
    from .plan_tools import tools_of

    drafted = "\n".join(lines_of(path.name, tools_of(session, path)))
    show_value(session, {"rules": drafted + "\n"}, lambda: session.write(drafted))


def lines_of(plan: str, tools: Sequence[KnownTool]) -> Iterator[str]:
    served = [tool for tool in tools if tool.names[0].startswith("tools.")]
    reads = [tool for tool in served if _hints(tool).get("readOnlyHint") and not tool.described.get("effect")]
    writes = [
        tool
        for tool in tools
        if tool not in reads
        and (tool in served or tool.described.get("effect") or tool.described.get("approval"))
    ]
    yield f"# A draft for {_comment(plan)}. It only logs: `aip audit query --kind rule.logged` shows what it would do."
    yield "# Edit it, add `rules: rules.yaml` to the plan, run `aip plan check`, and remove each `mode: log` that you agree with."
    yield from ("untrusted:", "  then: approval", "  mode: log")
    if reads:
        yield "  # Their servers say that these tools only read. List those that you believe, and none that fetches a URL."
        yield "  # reads:"
        yield from (f"  #   - {_word(_pattern(tool))}" for tool in reads)
    yield "  # Fields that no stranger can write. An argument with the role `contact` may have their values."
    yield "  # known: {contact: [tools.mail.search_contacts.result.email]}"
    yield "rules:" if writes else "rules: []  # The plan has no effect and no MCP tool that writes."
    for number, tool in enumerate(writes, 1):
        yield from _rules_of(tool, f"{re.sub(r'[^A-Za-z0-9]+', '_', f'r{number}_{tool.capability}')[:50]}")


def _rules_of(tool: KnownTool, name: str) -> Iterator[str]:
    pattern, arguments = _word(_pattern(tool)), tool.arguments or {}
    amount = next((arg for arg, schema in arguments.items() if _is_amount(arg, schema)), "")
    required = (tool.described.get("input") or {}).get("required", ())
    yield f"\n  # {_comment(_pattern(tool))}: {_comment(tool.described.get('doc', ''))}".rstrip(": ")
    yield from (f"  - name: {name}", f"    capability: {pattern}")
    if amount:
        summed = f"args.{amount}" if amount in required else f'"has(args.{amount}) ? args.{amount} : 0"'
        yield f"    total: {{of: {summed}, by: person, per: day}}  # Or by an argument, such as args.customer."
        yield f"    when: total > {LIMIT}"
    elif _hints(tool).get("destructiveHint"):
        yield "    # Its server says that it can destroy data, so each call asks."
    else:
        yield from (
            "    total: {by: conversation}  # Without `of` it counts the calls.",
            "    when: total > 10",
        )
    yield from ("    then: approval", "    mode: log")
    roles = ", ".join(f"{_word(arg)}: {_role(arg)}" for arg in arguments)
    if "typed" in map(_role, arguments):
        yield "  # After untrusted text, this would pass a call without an approval if the person has typed its values:"
        yield f"  # - {{capability: {pattern}, origin: {{{roles}}}, then: allow}}"


def _pattern(tool: KnownTool) -> str:
    from ...base.formats.spelling import normal_name

    return f"{tool.names[0]}.{normal_name(tool.capability)}"


def _hints(tool: KnownTool) -> Mapping[str, Any]:
    return tool.described.get("annotations") or {}


def _is_amount(name: str, schema: Any) -> bool:
    kinds = (
        (part.get("type") for part in (schema, *schema.get("anyOf", ())) if isinstance(part, dict))
        if isinstance(schema, dict)
        else ()
    )
    is_plain = name.isascii() and name.isidentifier()
    return (
        is_plain
        and bool(_AMOUNT.search(name.lower()))
        and any(kind in ("number", "integer") for kind in kinds)
    )


def _role(name: str) -> str:
    return "text" if _TEXT.search(name.lower()) else "free" if _TIME.search(name.lower()) else "typed"


def _word(name: str) -> str:
    """Quote a name if necessary, so that any name chosen by an MCP server stays a single YAML string."""
    is_plain = _PLAIN.match(name) and name.lower() not in (
        "y",
        "n",
        "yes",
        "no",
        "on",
        "off",
        "true",
        "false",
        "null",
    )
    return name if is_plain else json.dumps(name)


def _comment(said: str) -> str:
    line = " ".join("".join(char if char.isprintable() else " " for char in said).split())
    return line if len(line) <= DOC_CHARS_MAX else f"{line[:DOC_CHARS_MAX].rpartition(' ')[0]} ..."
