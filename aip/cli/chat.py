"""`aip chat`: holds a conversation with an agent, in a terminal or through a pipe (docs/guides/chat.md).

A turn is a durable message, so only Ctrl-C stops it. It survives a closed terminal, and `--continue` reattaches to it.
Approvals are decided only on a terminal, never by piped input or by keys typed before the request was shown.
"""

from __future__ import annotations

import select
import shlex
import sys
import uuid
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..errors import (
    AIPError,
    ApprovalNeeded,
    Denied,
    InputNeeded,
    InvalidPayload,
    NotFound,
    Sleeping,
    UsageError,
)
from ..file import File, opened, with_links
from .chat_view import TurnView, by_answer, show_prompt, show_turn
from .framework import text
from .framework.arguments import KEY_VALUE
from .framework.command import Command
from .framework.output import Column, report_error, show_rows, write_json
from .framework.question import can_ask, corrected, fill_in
from .framework.session import Format, Json, Session

if TYPE_CHECKING:
    from ..client.chat import ChatAPI

ENDED = frozenset({"done", "failed", "refused", "cancelled", "expired"})
RECALLED = 3  # The number of finished turns that `--continue` prints again.
READ_MAX = 30  # The number of turns fetched: enough for those printed again and all pending turns.
INPUT_CHARS_MAX = 2**20  # The size limit of one piped message. The platform has its own limit.
POLL_S = 1.0  # How often the prompt checks whether a background turn has progressed.
LEAVING = ("/exit", "/quit")
AGENT_COLUMNS = (Column("AGENT", lambda row: row["agent"]), Column("ABOUT", lambda row: row["doc"]))


@click.command(
    "chat",
    cls=Command,
    examples="""
    aip chat
    aip chat desk.support
    aip chat desk.support --continue
    aip chat desk.support "Where is order A17?" -o json
    aip chat desk.support "Enter this." --file invoice.pdf --save-to downloads
    """,
)
@click.argument("agent", required=False, default="")
@click.argument("message", required=False)
@click.option("-c", "--continue", "goes_on", is_flag=True, help="Continue your last conversation.")
@click.option(
    "--conversation",
    default="",
    metavar="ID",
    help="Continue this conversation (see `aip conversations list`).",
)
@click.option(
    "-f", "--file", "files", multiple=True, metavar="PATH", help="Attach a file to the first message."
)
@click.option("--save-to", default="", metavar="FOLDER", help="Save the files that tools return here.")
def chat(
    session: Session,
    agent: str,
    message: str | None,
    goes_on: bool,
    conversation: str,
    files: tuple[str, ...] = (),
    save_to: str = "",
) -> None:
    """Chat with an agent, or list the agents that can chat.

    Each line that you type or pipe in is a message. With MESSAGE, the command sends that message and exits; `-` sends all of
    stdin. Ctrl-C stops the answer, and Ctrl-D exits. Approvals and questions are prompted for inline; without a terminal they
    cause exit code 4. On a terminal, `/file PATH` attaches a file to the next message, and `/save [FOLDER]` saves the files
    that tools have returned.
    """
    if goes_on and conversation:
        raise UsageError("--continue and --conversation both name a conversation", hint="leave out one")
    with session.platform() as platform:
        if not (agent or goes_on or conversation):
            nothing = "there is no agent to chat with; create one:  aip init desk --template assistant"
            if session.is_remote:
                nothing = "no agent is offered to you"
            show_rows(session, platform.chat.agents(), AGENT_COLUMNS, nothing=nothing)
            return
        talk = Talk(session, platform.chat, agent)
        try:
            if goes_on or conversation:
                talk.go_on(conversation or last_conversation(platform.chat, agent), recalls=message is None)
            else:
                _check_agent(platform.chat, agent)
            talk.attach(*files)
            if message is None and can_ask(session):
                talk.converse()
            else:
                for line in _messages(message):
                    talk.ask(line)
                if talk.attached:
                    talk.ask(message="")
            if save_to:
                talk.save(save_to)
        finally:
            talk.leave()


def last_conversation(api: ChatAPI, agent: str = "") -> str:
    latest = api.conversations(agent=agent, limit=1)
    if not latest:
        with_agent = f" with {agent}" if agent else ""
        raise NotFound(
            f"you have no conversation{with_agent}", hint=f"begin one: aip chat {agent or 'AGENT'}"
        )
    return str(latest[0]["conversation"])


def _check_agent(api: ChatAPI, agent: str) -> None:
    names = [agent_row["agent"] for agent_row in api.agents()]
    if agent not in names:
        hint = f"choose from {', '.join(names[:20])}" if names else "start one: aip dev FOLDER"
        raise NotFound(f"there is no agent {agent[:80]!r} to chat with", hint=hint)


def _messages(message: str | None) -> Iterator[str]:
    """Yield the given message, or all of stdin for `-`, or each non-empty line of stdin for None."""
    if message is not None and message != "-":
        yield message
        return
    read = sys.stdin.readline if message is None else sys.stdin.read
    try:
        while chunk := read(INPUT_CHARS_MAX + 1):
            if len(chunk) > INPUT_CHARS_MAX:
                raise UsageError(f"a message is too long: the limit is {INPUT_CHARS_MAX:,} characters")
            if chunk.strip():
                yield chunk.rstrip("\r\n")
    except UnicodeDecodeError as error:
        raise UsageError(f"the input is not valid text: {error}", hint="send UTF-8") from None


class _BackgroundUpdate(Exception):
    """Raised when a background turn progresses while the prompt is waiting for input."""


class Talk:
    """Drives one conversation for the lifetime of the `aip chat` command."""

    def __init__(self, session: Session, api: ChatAPI, agent: str) -> None:
        self._session = session
        self._api = api
        self._agent = agent
        self._conversation = ""
        self._is_attended = can_ask(session)
        self._followed: list[str] = []
        self._open: list[Json] = []  # The turns that were still unfinished when this command started.
        self._is_conversing = False
        self._may_speak = False  # A turn has started work that may open a later turn.
        self._recalled: set[str] = set()  # The turns that the conversation had when this command started.
        self._background: dict[str, Json] = {}  # The last event of each turn that waits for another approver.
        self.attached: list[str] = []  # Links to the files attached to the next message.

    def attach(self, *paths: str) -> None:
        self.attached += map(self._api.upload, opened(paths))

    def save(self, folder: str) -> None:
        """Save the files that tools have returned in this conversation."""
        turns = self._api.conversation(self._conversation)["turns"] if self._conversation else []
        links = [link for turn in turns for event in turn["events"] for link in event.get("files", ())]
        for link in dict.fromkeys(links):
            try:
                self._session.say(f"saved {_saved(self._api.download(link), Path(folder).expanduser())}")
            except NotFound as error:  # A tool's result may contain a link to a file that does not exist.
                self._session.say(text.line(error.message))
            except OSError as error:
                raise UsageError(f"cannot save to {folder}: {error.strerror}") from None
        if not links:
            self._session.say("no tool has returned a file")

    def go_on(self, conversation: str, *, recalls: bool) -> None:
        """Resume a conversation. With `recalls`, also reprint its last turns (on a terminal) and follow its unfinished turns."""
        history = self._api.conversation(conversation, last=READ_MAX)
        if self._agent not in ("", history["agent"]):
            raise UsageError(
                f"this conversation is with {history['agent']}, not with {self._agent}",
                hint=f"leave out the agent: aip chat --conversation {conversation}",
            )
        self._agent, self._conversation = history["agent"], conversation
        self._recalled = {turn["turn"] for turn in history["turns"]}
        self._may_speak = any("started_work" in turn for turn in history["turns"])
        if recalls and self._is_attended:
            for turn in [t for t in by_answer(history) if t["state"] in ENDED][-RECALLED:]:
                show_turn(self._session, turn)
        if recalls:
            self._open = [turn for turn in history["turns"] if turn["state"] not in ENDED]
        while self._open and not self._is_attended:
            if (waiting := self._open.pop(0)).get("in_background"):
                self._session.say(
                    f"an earlier message still waits for an approval: {text.line(waiting['prompt'])}"
                )
            else:
                self._follow(waiting["turn"])

    def converse(self) -> None:
        """Send each line that the user types, until Ctrl-D. An error ends the turn but not the conversation."""
        with suppress(ImportError):
            import readline  # noqa: F401  # Gives `input` line editing and history.

        self._session.say(f"{text.line(self._agent)}: Ctrl-C stops an answer, Ctrl-D leaves")
        self._is_conversing = True
        while True:
            try:
                if self._open:
                    show_prompt(self._session, self._open[0])
                    self._follow(self._open.pop(0)["turn"])
                elif (
                    line := _typed(self._has_news if self._background or self._may_speak else None)
                ) is None or line.strip() in LEAVING:
                    return
                elif line.startswith("/file "):
                    # Terminals quote or escape the path of a dropped file.
                    self.attach(line[5:].strip().strip("'\"").replace("\\ ", " "))
                    self._session.say("  attached to your next message")
                elif line.split()[:1] == ["/save"]:
                    self.save(line.strip()[5:].strip() or ".")
                elif line.strip() or self.attached:
                    self.ask(line)
            except KeyboardInterrupt, click.Abort, _BackgroundUpdate:
                continue  # The turn was stopped, or a background turn needs to be shown.
            except AIPError as error:
                report_error(self._session, error)

    def _has_news(self) -> bool:
        """Return whether a background turn has progressed or the agent has opened one, and queue such a turn to be followed."""
        try:
            turns = self._api.conversation(self._conversation, last=READ_MAX)["turns"]
        except AIPError as error:
            if error.retryable:  # The platform is restarting, so the next poll tries again.
                return False
            self._background.clear()
            self._may_speak = False
            raise
        self._open += [
            turn
            for turn in turns
            if (
                turn["turn"] in self._background
                and turn["interrupts"] != self._background[turn["turn"]]["interrupts"]
            )
            or (turn.get("unprompted") and turn["turn"] not in {*self._recalled, *self._followed})
        ]
        return bool(self._open)

    def ask(self, message: str) -> None:
        """Send a message and follow its turn. Raises the turn's error, or `KeyboardInterrupt` after stopping the turn."""
        key, message, self.attached = uuid.uuid4().hex, with_links(message, self.attached), []

        def send() -> str:
            turn = self._api.send(message, agent=self._agent, conversation=self._conversation, key=key)
            self._conversation = turn["conversation"]
            return str(turn["turn"])

        try:
            turn = send()
        except KeyboardInterrupt:
            # The message may already have arrived. Resending it with the same idempotency key returns the id of its turn, which
            # is needed to stop that turn.
            self._stop(send(), TurnView(self._session))
            raise
        self._follow(turn)

    def leave(self) -> None:
        if self._session.format is Format.JSON and self._conversation:
            turns = self._api.conversation(self._conversation, last=len(self._followed) + READ_MAX)["turns"]
            followed = [turn for turn in turns if turn["turn"] in self._followed]
            write_json(
                self._session, {"conversation": self._conversation, "agent": self._agent, "turns": followed}
            )
        elif self._is_attended and self._conversation:
            self._session.say(f"next  aip chat --conversation {self._conversation}")

    def _follow(self, turn: str) -> None:
        view = TurnView(self._session)
        self._followed.append(turn)
        try:
            event = self._show(turn, view, self._background.pop(turn, {}).get("cursor", ""), ())
            while event["type"] == "interrupt":
                # List all requests first, so that the user sees them before approving any.
                if len(several := event["interrupts"]) > 1:
                    view.note(f"  {len(several)} things wait:", "bold yellow")
                    for request in several:
                        view.note(f"    {_call_of(request) or text.line(request['question'])}", "yellow")
                others = [item["id"] for item in event["interrupts"] if not self._attend(item, view)]
                if self._is_conversing and event.get("in_background") and len(others) == len(several):
                    view.note("  you can go on talking; the outcome appears here")
                    self._background[turn] = event
                    return
                if others:
                    view.note("  Ctrl-C stops the turn; it continues if you close the terminal")
                event = self._show(turn, view, event["cursor"], others)
        except KeyboardInterrupt, click.Abort:
            self._stop(turn, view)
            raise
        finally:
            view.end_line()
        if not self._session.machine:
            view.end(event)
        if error := self._error_of(event):
            raise error

    def _show(self, turn: str, view: TurnView, after: str, told: Collection[str]) -> Json:
        """Print the turn's events, starting after the event whose cursor is `after`. Return the last event printed.

        Stop at the `end` event. On a terminal, also stop at an `interrupt` event that brings a new question or approval
        request. `told` holds the ids of the requests that the user has already seen.
        """
        stream = self._api.events(self._conversation, turn, after=after, wait=self._is_attended)
        with closing(stream) as events:
            for event in events:
                if self._session.format is Format.NDJSON:
                    write_json(self._session, {"conversation": self._conversation, "turn": turn, **event})
                elif not self._session.machine:
                    view.show(event)
                self._may_speak |= "started_work" in event
                is_news = event["type"] == "interrupt" and any(
                    item["id"] not in told for item in event["interrupts"]
                )
                if event["type"] == "end" or (is_news and self._is_attended):
                    return event
        raise AssertionError("the turn's event stream closed without an `end` event")

    def _stop(self, turn: str, view: TurnView) -> None:
        self._api.stop(self._conversation, turn)
        if not self._session.machine:
            view.note("  stopped")

    def _error_of(self, end: Json) -> AIPError | None:
        """Return the error to report for a turn whose last event is `end`, or None if the turn succeeded.

        A turn that is still waiting also gives an error. For example, it may need input while there is no terminal to prompt
        on.
        """
        from ..client.chat import error_of

        if end["state"] == "done":
            return None
        if end["state"] in ENDED:
            return error_of(end) or AIPError(f"the turn is {end['state']}")
        again = f"aip chat --conversation {self._conversation}"
        details = {"conversation": self._conversation, "interrupts": end["interrupts"]}
        if not end["interrupts"]:
            return error_of(end) or Sleeping(
                "the turn is sleeping, or is queued behind a sleeping turn", hint=f"later: {again}", **details
            )
        first = end["interrupts"][0]
        hint = f"on a terminal: {again}; or aip approve {first['id']}"
        if first["kind"] == "question":
            return InputNeeded(
                f"the agent asks: {first['question']}", hint=f"{hint} --answer TEXT", **details
            )
        approvers = ", ".join(first["approvers"])
        return ApprovalNeeded(f"the turn waits for the approval of {approvers}", hint=hint, **details)

    def _attend(self, interrupt: Json, view: TurnView) -> bool:
        """Show an approval request or question and submit the user's answer. Return False if someone else must answer."""
        from ..runtime.guard.question import LOGIN_FIELD

        view.note(f"  ? {text.line(interrupt['question'], text.BLOCK_CHARS_MAX)}", "bold yellow")
        if call := _call_of(interrupt):
            view.note(f"    {call}", "yellow")
        if not interrupt["mine"]:
            view.note(
                f"  waiting for {text.line(', '.join(interrupt['approvers']))}: aip approve {interrupt['id']}"
            )
            return False
        _drop_typed_ahead()
        if interrupt["kind"] == "question":
            answer: Json = {"approve": True, "answer": fill_in(interrupt["schema"] or {})}
        elif (choice := _choice(interrupt)) == "y":
            answer = {"approve": True}
        elif choice == "e":
            change = click.prompt("  NAME=VALUE …", value_proc=_changes, err=True)
            answer = {"approve": True, "arguments": corrected(interrupt["arguments"], change)}
        else:
            reason = click.prompt("  reason, for the agent", default="", show_default=False, err=True)
            answer = {"approve": False, "comment": reason}
        try:
            self._api.resume(self._conversation, [{"id": interrupt["id"], **answer}])
        except (
            UsageError,
            NotFound,
            InvalidPayload,
            Denied,
        ) as error:  # Do not raise: a question or approval that is still pending is prompted for again.
            # The agent may have asked the user to log in somewhere. The login itself answers such a request, so a second answer
            # is expected to fail. Do not report that error.
            if LOGIN_FIELD not in (interrupt["schema"] or {}):
                report_error(self._session, error)
        return True


def _saved(file: File, folder: Path) -> Path:
    """Save a file in `folder` and return its path. An agent chose the name, so never overwrite an existing file."""
    folder.mkdir(parents=True, exist_ok=True)
    path = first = folder / file.name
    for number in count(2):
        with suppress(FileExistsError), path.open("xb") as new:
            new.write(file.data)
        if path.is_file() and path.read_bytes() == file.data:
            break
        path = first.with_stem(f"{first.stem} ({number})")
    return path


def _choice(interrupt: Json) -> str:
    """Prompt for an approval decision, and return `y`, `n`, or `e` to edit the arguments."""
    words = ["y", "yes", "n", "no", *(["e", "edit"] if interrupt["arguments"] else [])]
    prompt = f"  {'e edits; ' if 'e' in words else ''}approve? [y/n]"
    return str(
        click.prompt(prompt, type=click.Choice(words, case_sensitive=False), show_choices=False, err=True)[0]
    )


def _changes(typed: str) -> list[tuple[str, str]]:
    try:
        return [KEY_VALUE.convert(pair, None, None) for pair in shlex.split(typed) or [typed]]
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _call_of(interrupt: Json) -> str:
    name = text.line(interrupt["capability"])
    return name and f"{name} {text.exact_json(interrupt['arguments'])}"


def _typed(has_news: Callable[[], bool] | None) -> str | None:
    """Read a line from the terminal, or return None on Ctrl-D or Ctrl-C.

    Raises `_BackgroundUpdate` if `has_news()` becomes true before a line is entered.
    """
    try:
        if has_news:  # `input` cannot be interrupted, so poll stdin and leave line editing to the terminal.
            click.echo("you> ", nl=False, err=True)
            while not select.select([sys.stdin], [], [], POLL_S)[0]:
                if has_news():
                    click.echo(err=True)
                    raise _BackgroundUpdate
            return line.rstrip("\n") if (line := sys.stdin.readline()) else None
        if sys.stdout.isatty():
            return input("you> ")
        click.echo("you> ", nl=False, err=True)
        return input()
    except EOFError, KeyboardInterrupt:
        click.echo(err=True)
        return None
    except UnicodeDecodeError as error:
        raise UsageError(f"the input is not valid text: {error}", hint="set the terminal to UTF-8") from None


def _drop_typed_ahead() -> None:
    import termios

    with suppress(termios.error, OSError):  # Some terminals cannot flush their input.
        termios.tcflush(sys.stdin, termios.TCIFLUSH)
