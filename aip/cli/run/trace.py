"""`aip run trace`: shows the causal tree of a run as text, as JSON, or as OpenTelemetry spans."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from ...errors import UsageError
from ...storage.settings import VERSION
from ..framework import text
from ..framework.arguments import RUN, RunAddress
from ..framework.command import Command, chosen_output
from ..framework.output import show_value
from ..framework.session import Json, Session

if TYPE_CHECKING:
    from ...telemetry.otel import Span
    from ...telemetry.trace import Node, Trace

OTLP = "otlp-json"
NO_MESSAGES = "single messages are missing: the audit log has no `messages` entries of this run"
# The spans' resource attributes. OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES add to them.
RESOURCE: dict[str, str | bool | int | float] = {"service.name": "aip", "service.version": VERSION}


@click.command(
    "trace",
    cls=Command,
    outputs=[OTLP],
    examples="""
    aip run trace last
    aip run trace last -o otlp-json > run.json
    aip run trace last --export
    aip run trace last --export --content
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
@click.option(
    "--export", "send", is_flag=True, help="Send the spans to the collector at OTEL_EXPORTER_OTLP_ENDPOINT."
)
@click.option(
    "--content", is_flag=True, help="Put prompts, answers, and tools' arguments and results into the spans."
)
def trace(session: Session, address: RunAddress, send: bool, content: bool) -> None:
    """Show a run as a tree of causes: tasks, attempts, messages, effects, refusals and spending.

    The tree is built from the run's journal and the audit log. Spans follow OpenTelemetry's conventions for generative AI.
    Their ids are derived from the run's id, so exporting them twice creates no duplicates. The steps of durable work come from
    its transcripts.
    """
    is_otlp = chosen_output() == OTLP
    if content and not (send or is_otlp):
        raise UsageError(
            "--content only applies to spans, which this command is not exporting",
            hint=f"add --export or -o {OTLP}; to read prompts and answers: aip transcript list",
        )
    with session.runs() as runs:
        run_id = address.find(runs)
        tree = read_trace(session, run_id, runs.run(run_id), runs.events(run_id))
    if send:
        _export(session, tree, content)
    elif is_otlp:
        from ...telemetry.otel import otlp_document

        session.write(text.pretty_json(otlp_document(_spans(session, tree, content), RESOURCE, VERSION)))
    else:
        _show(session, tree)


def read_trace(session: Session, run_id: str, view: Json, events: Iterator[Json]) -> Trace:
    """Build a run's trace from its journal and the audit log, or from the journal alone if there is no audit log."""
    from ...governance.audit.erasure import Disclosure
    from ...governance.audit.lookup import about_run
    from ...governance.audit.segments import log_path
    from ...telemetry.trace import trace_of

    entries = about_run(log_path(session.home.audit), run_id)
    return trace_of(run_id, view, events, map(Disclosure.of(session.home).disclosed, entries))


def _spans(session: Session, found: Trace, content: bool) -> Iterator[Span]:
    from ...telemetry.step_spans import spans_with_steps
    from ..framework.transcripts import transcripts_of, views_of_run

    with transcripts_of(session) as source:
        yield from spans_with_steps(found, views_of_run(source, found.run), content=content)


def _export(session: Session, found: Trace, content: bool) -> None:
    from ...telemetry.otel import collector_endpoint, export_spans, trace_id

    url = collector_endpoint(os.environ)
    spans = list(_spans(session, found, content))
    sent = export_spans(spans, RESOURCE, os.environ)
    trace = f"{trace_id(found.run):032x}"
    result = {"run": found.run, "trace_id": trace, "spans": sent, "endpoint": url}
    show_value(session, result, lambda: session.write(f"{trace}  {text.count(sent, 'span')}"))
    session.say(f"sent to {url}")
    if turns := len({span.trace_id for span in spans} - {trace_id(found.run)}):
        session.say(f"each turn is a trace of its own: {text.count(turns, 'further trace')}")
    if found.root.ended_at_s is None:
        session.say("the run has not ended, and only finished spans were sent; export again when it has")


def _show(session: Session, found: Trace) -> None:
    plain = {
        "run": found.run,
        "plan": found.plan,
        "messages_recorded": found.messages_recorded,
        "left_out": found.left_out,
    }

    def draw() -> None:
        for line in lines(found.root, session.clock()):
            session.write(line)
        if found.left_out:
            session.say(f"{found.left_out:,} more are not shown, since the size of the tree is limited")
        if not found.messages_recorded:
            session.say(NO_MESSAGES)

    show_value(session, {**plain, "tree": found.root.to_json()}, draw)


def lines(node: Node, now_s: float, depth: int = 0) -> Iterator[str]:
    """Yield one line per node of the tree, with children indented below the node that caused them."""
    yield "  " * depth + line(node, now_s)
    for child in node.children:
        yield from lines(child, now_s, depth + 1)


def line(node: Node, now_s: float) -> str:
    facts = node.facts
    parts = [node.kind, _name(node)]
    if node.kind not in ("note", "refusal"):
        ended_s = now_s if node.ended_at_s is None else node.ended_at_s
        parts += [node.outcome, text.duration(ended_s - node.started_at_s)]
    elif node.outcome:
        parts.append(node.outcome)
    if node.error is not None:
        parts.append(f"[{node.error.get('code')}] {node.error.get('message') or ''}")
    parts += [
        f"{text.unit_name(unit)} {text.amount(unit, spent)}"
        for unit, spent in (facts.get("spent") or {}).items()
    ]
    if facts.get("attributed") is False:
        parts.append("(its attempt is not recorded)")
    return text.line("  ".join(part for part in parts if part))


def _name(node: Node) -> str:
    facts = node.facts
    match node.kind:
        case "run":
            return f"{node.name} {facts['run']}"
        case "attempt":
            unit = f" unit {facts['unit']}" if facts["unit"] else ""
            return f"{facts['attempt']}{unit} at {node.name}.{facts['replica']}"
        case "message":
            return f"{facts['recipient']} {node.name}"
        case "task" if facts["generation"] > 1:
            return f"{node.name} (again, {facts['generation']})"
        case "note":
            facts = {key: value for key, value in facts.items() if key != "attributed"}
            return f"{node.name} {text.compact_json(facts)}" if facts else node.name
        case _:
            return node.name
