"""`aip transcript list | show | test | replay`: reads agents' recorded model and tool calls (docs/guides/debugging.md)."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import Any

import click

from .framework import text
from .framework.arguments import RunAddress, RunAddressType, work_options
from .framework.command import CommandGroup
from .framework.output import Column, Row, show_rows, show_value
from .framework.session import Format, Json, Session
from .framework.transcripts import find_transcript, transcript_rows, transcripts_of
from .framework.work_lists import noting_more
from .run.replay.turn import replay_turn
from .transcript_test import save_test

INDENT = "     "
PROMPT_CHARS_MIN = 20
SHOWN_CHARS_MAX = 2_000  # The maximum number of characters shown of one text, unless `--whole` is given.


@click.group(
    "transcript",
    cls=CommandGroup,
    examples="""
    aip transcript list last
    aip transcript show last
    """,
)
def transcript() -> None:
    """Read agents' recorded model and tool calls: list, show, test, replay."""


transcript.add_command(save_test)
transcript.add_command(replay_turn)


def _usd(row: Row) -> str:
    return text.amount("usd_micro", row["usage"]["usd_micro"])


def _state(row: Row) -> str:
    has_passed = any(not request["is_refused"] for request in row.get("ungoverned", ()))
    return str(row["state"]) + ",tool_failed" * bool(row.get("failed_tools")) + ",ungoverned" * has_passed


COLUMNS = (
    Column("ID", lambda row: row["id"]),
    Column("STARTED", lambda row: text.moment(row["started_at_s"])),
    Column("AGENT", lambda row: f"{row['agent']}.{row['capability']}"),
    Column("FOR", lambda row: row["task"] or row["person"]),
    Column("STATE", _state),
    Column("STEPS", lambda row: row["steps_total"], right=True),
    Column("TOKENS", lambda row: f"{row['usage']['tokens']:,}", right=True),
    Column("USD", _usd, right=True),
    Column("TOOK", lambda row: text.duration(row.get("duration_s")), right=True),
)


def _columns(session: Session, rows: list[Json]) -> list[Column]:
    """Return the table's columns, ending with the prompt.

    On a narrow terminal some columns are dropped and the prompt is truncated, so that ids stay complete.
    """
    from rich.cells import cell_len, set_cell_size

    width = session.out.width if sys.stdout.isatty() else sys.maxsize
    cells = {col.title: [col.title, *(str(col.cell(row)) for row in rows)] for col in COLUMNS}
    widths = {title: 2 + max(map(cell_len, column)) for title, column in cells.items()}
    for title in ("STEPS", "TOKENS", "FOR", "USD", "STARTED", "AGENT"):
        if width - sum(widths.values()) < PROMPT_CHARS_MIN:
            del widths[title]
    room = max(1, width - sum(widths.values()))

    def prompt(row: Row) -> str:
        preview = text.line(row.get("preview", "")) if row["readable"] else "(private)"
        return preview if cell_len(preview) <= room else f"{set_cell_size(preview, room - 1)}…"

    return [*(col for col in COLUMNS if col.title in widths), Column("PROMPT", prompt)]


@transcript.command(
    "list",
    examples="""
    aip transcript list
    aip transcript list last/answer
    aip transcript list --search "invoice 4711" --state tool_failed
    aip transcript list --agent shop.order/A17 --since 2d
    aip transcript list --agent support --limit 200 -o json
    """,
)
@click.argument("address", metavar="[RUN[/TASK]]", type=RunAddressType(), required=False)
@click.option("--state", default="", help="running, waiting, interrupted, succeeded, failed or tool_failed.")
@click.option("--rating", metavar="good|bad", default="", help="Only turns that were rated so.")
@click.option("--search", metavar="WORDS", default="", help="In prompts, answers, errors or tool calls.")
@work_options(50)
def list_transcripts(session: Session, address: RunAddress | None, limit: int, **filters: Any) -> None:
    """List transcripts, newest first, optionally of one run, task or agent. This needs no running platform."""
    run, task = "", ""
    if address is not None:
        with session.runs() as runs:
            run, task = address.find(runs), address.task or ""
    with transcripts_of(session) as source:
        rows = noting_more(session, transcript_rows(source, limit, run=run, task=task, **filters))
        first = list(rows) if session.format is Format.TABLE else []  # Only a table needs all rows up front.
        nothing = "no transcript matches" if any(filters.values()) else "no transcripts"
        show_rows(session, first or rows, _columns(session, first) if first else (), nothing=nothing)


@transcript.command(
    "show",
    examples="""
    aip transcript show last
    aip transcript show last --whole -o json > refund.json
    """,
)
@click.argument("id", metavar="ID")
@click.option("--whole", is_flag=True, help="Print each request to a model, and long texts, in full.")
def show(session: Session, id: str, whole: bool) -> None:
    """Show a transcript step by step: prompts, answers, tool calls, approvals, tokens, cost and time.

    ID is from `aip transcript list`, or `last`. It needs no running platform.
    """
    with transcripts_of(session) as source:
        record = source.transcript(find_transcript(source, id), whole=whole)

    def render() -> None:
        for line in _Page(text.BLOCK_CHARS_MAX if whole else SHOWN_CHARS_MAX).lines(record):
            session.write(line)

    show_value(session, record, render)


class _Page:
    """Formats a transcript for a terminal. Recorded text is indented, so that none of its lines can be mistaken for a step."""

    def __init__(self, chars_max: int) -> None:
        self._chars_max = chars_max

    def lines(self, found: Json) -> Iterator[str]:
        yield _joined(found["id"], f"{found['agent']}.{found['capability']}", found["state"], *_cost(found))
        if found.get("rating"):
            yield text.line(f"rated {found['rating']} {found['comment']}", text.BLOCK_CHARS_MAX)
        where = "/".join(filter(None, (found["run"], found["task"])))
        yield _joined(where, found["person"], f"kept until {text.moment(found['kept_until_s'])}")
        yield from self._said("given", found["arguments"])
        for request in found.get("ungoverned", ()):
            yield ""
            yield _joined(
                "ungoverned", request["what"], "refused" if request["is_refused"] else "passed the guard"
            )
            yield from self._said("because", request["why"])
        for step in found["steps"]:
            yield ""
            yield from self._step(step, len(found["attempts"]) if found["state"] == "running" else 0)
        yield ""
        yield found["state"]
        yield from self._outcome(found, "answer")
        if len(found["attempts"]) > 1:
            yield ""
            for attempt in found["attempts"]:
                when, error = text.moment(attempt["started_at_s"]), attempt["error"] or {}
                yield _joined(f"attempt {attempt['number']}", when, attempt["state"], error.get("code", ""))
                if attempt["parted"]:
                    yield from self._said("parted", attempt["parted"])

    def _step(self, step: Json, running_attempt: int) -> Iterator[str]:
        name = ".".join(filter(None, (step["agent"], step["capability"]))) or step["name"]
        took = step["ended_at_s"] and text.duration(step["ended_at_s"] - step["started_at_s"])
        state = "corrected by a person" if step.get("corrected") else step["state"]
        state = "answered from its record, not done again" if step.get("from_record") else state
        state = "dropped by a retry" if step["dropped"] else state
        if state == "open" and step["attempt"] == running_attempt:
            state = f"open for {text.duration(max(0.0, time.time() - step['started_at_s']))}"
        yield _joined(
            f"{step['number']:<3}", step["kind"], name, state, took or step.get("where", ""), *_cost(step)
        )
        request, result = step["request"], step["result"]
        if step["kind"] == "model" and isinstance(request.get("messages"), list):
            for message in request["messages"]:
                entry = message if isinstance(message, dict) else {"content": message}
                # The model's earlier answer was already printed above.
                if entry.get("content") and not (step["continues"] and entry.get("role") == "assistant"):
                    yield from self._said(text.line(entry.get("role", ""), 20), entry["content"])
        elif request is not None:
            yield from self._said("with", request)
        for approval in step["approvals"]:
            by = ", ".join(approval["by"]) or f"asked of {', '.join(approval['approvers'] or ())}"
            yield from self._said("approval", _joined(approval["decision"], by, approval["comment"]))
        if step["kind"] == "model" and isinstance(result, dict) and "tool_calls" in result:
            if result.get("instead_of"):
                failed = ", ".join(
                    f"{attempt['model']} ({attempt['code']})" for attempt in result["instead_of"]
                )
                yield from self._said("fallback", f"{result['model']} answered instead of {failed}")
            if result.get("text"):
                yield from self._said("answer", result["text"])
            for call in result["tool_calls"]:
                yield from self._said("calls", f"{call['name']} {call['arguments']}")
        elif step["kind"] == "model" and isinstance(result, dict) and (vectors := result.get("vectors")):
            yield from self._said(
                "result", f"{text.count(len(vectors), 'vector')} of {len(vectors[0]):,} dimensions"
            )
        else:
            yield from self._outcome(step, "result")

    def _outcome(self, ended: Json, label: str) -> Iterator[str]:
        if ended["error"] is not None:
            yield from self._said("error", f"[{ended['error']['code']}] {ended['error']['message']}")
            for title, name in (("at", "location"), ("", "traceback")):
                if detail := ended["error"]["details"].get(name):
                    yield from self._said(title, str(detail).rstrip()[-self._chars_max :])
        elif ended["result"] is not None:
            yield from self._said(label, ended["result"])

    def _said(self, label: str, value: Any) -> Iterator[str]:
        content = value if isinstance(value, str) else text.compact_json(value)
        first, *others = text.block(content, self._chars_max).split("\n")
        yield f"{INDENT}{label:<9} {first}"
        yield from (f"{INDENT}{'':<9} {line}" for line in others)


def _cost(record: Json) -> list[str]:
    usage = record["usage"]
    if not usage or not usage["tokens"]:
        return []
    parts = {"cached_tokens": "from the cache", "cache_write_tokens": "written to the cache"}
    cache = ", ".join(f"{usage[unit]:,} {words}" for unit, words in parts.items() if usage.get(unit))
    tokens = text.count(usage["tokens"], "token") + (f" ({cache})" if cache else "")
    return [tokens, f"usd {_usd(record)}" if usage["usd_micro"] else ""]


def _joined(*parts: str) -> str:
    return "  ".join(text.line(part) for part in parts if part)
