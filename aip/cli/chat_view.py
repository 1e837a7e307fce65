"""Prints chat turns on a terminal: the answer streams to stdout, and everything else goes to stderr."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from ..base.formats.amounts import dollars
from .framework import text
from .framework.session import Json, Session

# Limits the display of tool arguments and results. Approval requests show arguments in full.
DETAIL_CHARS_MAX = 200


class TurnView:
    """Prints the events of one turn."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._has_text = False
        self._is_in_line = False
        self._cited: list[str] = []

    def show(self, event: Mapping[str, Any]) -> None:
        match event["type"]:
            case "text":
                self._write(event["text"])
            case "tool_call":
                arguments = text.line(text.compact_json(event["arguments"]), DETAIL_CHARS_MAX)
                self.note(f"  > {text.line(event['name'])} {arguments}")
            case "tool_result":
                self._cited += [citation["title"] for citation in event.get("citations", ())]
                self.note(f"  < {text.line(event['name'])}: {text.line(event['result'], DETAIL_CHARS_MAX)}")
                if event.get("files"):
                    self.note("    a file: `/save` or --save-to FOLDER saves it")
            case "retry" | "doubt":
                error = event["error"]
                detail = "; ".join(text.line(error[part]) for part in ("message", "hint") if error.get(part))
                status = (
                    "failed, and will be retried" if event["type"] == "retry" else "waiting for an operator"
                )
                self.note(f"  {status}: {detail}")
            case "interrupt" if "notice" in event:
                self.note(f"  {text.line(event['notice'])}", "yellow")
            case "reset":
                self._cited.clear()
                self._has_text = False
                self.note("  the answer begins again")

    def end(self, turn: Mapping[str, Any]) -> None:
        """Finish a turn's output: print the answer if it was not streamed as text, then the sources and the cost."""
        answer, usage = turn["answer"], turn["usage"]
        if answer is not None and not self._has_text:
            self._write(answer if isinstance(answer, str) else text.pretty_json(answer))
        self.end_line()
        for gap in turn.get("left_out", ()):
            self.note(f"  left out: {text.line(gap, len(gap))}", "yellow")
        for title in dict.fromkeys(self._cited):
            self.note(f"  source: {text.line(title)}")
        for line in turn.get("notice", "").splitlines():
            self.note(f"  {text.line(line, len(line))}", "yellow")
        if turn["state"] == "done" or usage.get("tokens"):
            self.note(f"  {cost(usage)}")

    def note(self, line: str, style: str = "dim") -> None:
        """Print a status line to stderr. The caller must already have sanitized any untrusted text in the line."""
        from rich.text import Text

        self.end_line()
        self._session.say(Text(line, style))

    def end_line(self) -> None:
        if self._is_in_line:
            self._write("\n")

    def _write(self, piece: str) -> None:
        if safe := text.piece(piece):
            click.echo(safe, nl=False)
            self._has_text, self._is_in_line = True, not safe.endswith("\n")


def money(usage: Mapping[str, int]) -> str:
    return ("about " if usage.get("estimated_requests") else "") + dollars(usage.get("usd_micro", 0))


def cost(usage: Mapping[str, int]) -> str:
    return f"{money(usage)}, {text.count(usage.get('tokens', 0), 'token')}"


def by_answer(conversation: Json) -> list[Json]:
    """Return a conversation's turns in the order in which they were answered."""
    places = {message["turn"]: place for place, message in enumerate(conversation["messages"])}
    return sorted(conversation["turns"], key=lambda turn: places.get(turn["turn"], 0))


def show_prompt(session: Session, turn: Json) -> None:
    from rich.text import Text

    if turn.get("unprompted"):
        session.say(Text("  the agent writes by itself:", "dim"))
    else:
        session.out.print(Text(f"you> {text.piece(turn['prompt'])}", "bold"))


def show_turn(session: Session, turn: Json) -> None:
    """Print a stored turn: its prompt, its events and its outcome."""
    show_prompt(session, turn)
    view = TurnView(session)
    for event in turn["events"]:
        view.show(event)
    view.end(turn)
    if turn["state"] != "done":
        why = f": {text.line(turn['error']['message'])}" if turn["error"] else ""
        view.note(f"  {turn['state']}{why}")
