"""`aip messages`: sends and manages durable messages, which are stored until they are handled (docs/guides/messages.md)."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from ..base.ids import as_written, is_channel
from ..errors import AIPError, UsageError
from ..runtime import codec
from ..runtime.new_message import PRIORITIES, Priority
from ..runtime.waits import DIVERGED, RETRIED_BY_RELEASE, how_to_resolve
from .framework import text
from .framework.arguments import (
    DURATION,
    TIME,
    collect_inputs,
    input_option,
    option_set,
    parse_arguments,
    work_options,
)
from .framework.command import CommandGroup
from .framework.output import Column, Row, show_rows, show_value
from .framework.session import Json, Session
from .framework.work_lists import message_rows, noting_more
from .inbox import confirm, selecting
from .redo import announce, redo_options, report, take_order

if TYPE_CHECKING:
    from ..client.api.platform import PlatformAPI

WAIT_S = 60.0
STATES = (
    "accepted",
    "working",
    "asking",
    "held",
    "scheduled",
    "done",
    "failed",
    "refused",
    "cancelled",
    "expired",
    *("ready", "running", "waiting"),  # The messages that `aip status` counts under these names.
)


def _agent(row: Row) -> str:
    kind, _, key = str(row["recipient"]).partition("/")
    address = as_written(f"{kind.partition('@')[0]}/{key}")
    capability = f".{row['capability']}" if row["capability"] else ""  # Queues and topics have no capability.
    cleans = f" (clean-up of {row['clean_up_of']})" if "clean_up_of" in row else ""
    return f"{address}{capability}{cleans}"


COLUMNS = (
    Column("MESSAGE", lambda row: row["message"]),
    Column("STATE", lambda row: row["state"]),
    Column("AT", lambda row: text.moment(row["accepted_at"])),
    Column("FAILURES", lambda row: row["failures"], right=True),
    Column("TO", _agent),
    Column("FROM", lambda row: row["sender"]),
)


TAKEN = (
    Column("MESSAGE", lambda row: row["message"]),
    Column("LEASE", lambda row: row["lease"]),
    Column("UNTIL", lambda row: text.moment(row["until"])),
    Column("FROM", lambda row: row["sender"]),
    Column("CONTENT", lambda row: text.line(text.compact_json(row["content"]))),
)
FAILED = (
    Column("KIND", lambda row: row["kind"]),
    Column("CAUSE", lambda row: row["cause"]),
    Column("AGENT", lambda row: row["agent"]),
    Column("COUNT", lambda row: row["count"], right=True),
    Column("SINCE", lambda row: text.moment(row["first_at"])),
    Column("LATEST", lambda row: row["messages"][0]),
    Column("ERROR", lambda row: text.line(row["error"])),
)
SUBSCRIPTIONS = (
    Column("TOPIC", lambda row: row["topic"]),
    Column("TO", lambda row: row["to"]),
    Column("CAPABILITY", lambda row: row["capability"]),
    Column("BY", lambda row: row["by"]),
)


@click.group(
    "messages",
    cls=CommandGroup,
    examples="""
    aip messages send greeter/ada -i name=Ada
    aip messages failed
    """,
)
def messages() -> None:
    """Send durable messages to agents, queues and topics, and follow them."""


@messages.command(
    "send",
    examples="""
    aip messages send greeter/ada -i name=Ada
    aip messages send greeter/ada "Ada" --capability greet
    aip messages send greeter/ada -i name=Ada --wait --timeout 5m
    """,
)
@click.argument("target")
@click.argument("words", metavar="[TEXT]", required=False)
@input_option("An argument; repeatable.")
@click.option(
    "--capability", default="", help="The capability to call (default: the agent's only one, else `ask`)."
)
@click.option("--key", default="", help="An idempotency key: the same key is the same message.")
@click.option(
    "--priority", type=click.Choice(PRIORITIES), help="The message's place in a backlog (default: normal)."
)
@click.option(
    "--wait", is_flag=True, help="Wait for the message's end, and print its answer or fail with its error."
)
@click.option(
    "--timeout", type=DURATION, help="The longest wait (default: 1m). The message goes on after it."
)
def send(
    session: Session,
    target: str,
    words: str | None,
    inputs: tuple[tuple[str, str], ...],
    capability: str,
    key: str,
    priority: Priority | None,
    wait: bool,
    timeout: float | None,
) -> None:
    """Send a message to an agent and print its id. The message is then on disk, and is delivered even after a crash.

    TARGET is an address such as greeter/ada. Everything after the slash is the agent's key, including any dots, so name the
    capability with --capability.
    """
    if words is not None and inputs:
        raise UsageError("TEXT and -i exclude each other", hint="leave out TEXT or -i")
    if timeout is not None and not wait:
        raise UsageError("--timeout limits a wait, and there is none", hint="add --wait")
    raw_inputs = collect_inputs(inputs)
    with session.started_platform() as platform:
        if not capability:
            _warn_of_capability_in_key(session, platform, target)
        content = (
            words if words is not None else _arguments(session, platform, target, capability, raw_inputs)
        )
        id = platform.send(target, content, capability, idempotency_key=key, priority=priority or "")
        if not wait:
            show_value(session, {"message": id}, lambda: session.write(id))
            return
        session.say(f"sent {id}")  # A person who interrupts the wait needs the id.
        try:
            answer = codec.as_json(platform.wait(id, timeout_s=WAIT_S if timeout is None else timeout))
        except AIPError as error:
            error.details.setdefault("message_id", id)
            raise
    shown = text.block(answer, sys.maxsize) if isinstance(answer, str) else text.pretty_json(answer)
    show_value(session, {"message": id, "answer": answer}, lambda: session.write(shown))


def _warn_of_capability_in_key(session: Session, platform: PlatformAPI, target: str) -> None:
    """Warn if the target ends in a capability's name, as in `greeter/ada.greet`.

    `aip agents call` reads that suffix as a capability, but here it is part of the key and so names a different agent.
    """
    from .agents import manifest_of_class, type_of

    agent, _, last = target.rpartition(".")
    if "/" not in agent or is_channel(target):
        return
    if last in (manifest_of_class(session, agent) or type_of(platform, agent)).get("capabilities", {}):
        remedy = f"for the capability, write `{agent} --capability {last}`"
        session.say(text.line(f"warning: `.{last}` counts as a part of the agent's key; {remedy}"))


def _arguments(session: Session, platform: PlatformAPI, target: str, capability: str, given: Json) -> Json:
    """Convert the `-i` values in `given` to the capability's parameter types. They stay strings if it has no schema."""
    from .agents import manifest_of_class, type_of

    if not given or is_channel(target):
        return given
    declared = (manifest_of_class(session, target) or type_of(platform, target)).get("capabilities", {})
    name = capability or (next(iter(declared)) if len(declared) == 1 else "ask")
    schema = declared.get(name, {}).get("input")
    return parse_arguments(given, schema) if schema else given


@messages.command(
    "list",
    examples="""
    aip messages list
    aip messages list --agent shop.order/A17
    aip messages list --person ada --since 2h --limit 20
    aip messages list --state failed -o json
    """,
)
@click.option("--state", type=click.Choice(STATES), help="Only messages in this state.")
@work_options(1_000)
def list_messages(session: Session, state: str | None, limit: int, **filters: Any) -> None:
    """List messages and timers, newest first. `aip messages failed` lists the messages that need attention.

    --agent finds the messages to that agent and from it.
    """
    with session.platform() as platform:
        rows = list(noting_more(session, message_rows(platform, limit, state=state or "", **filters)))
    nothing = "no message matches" if any(filters.values()) else "no messages"
    show_rows(session, rows, COLUMNS, nothing=nothing)


@messages.command(
    "show",
    examples="""
    aip messages show m-01jd3q8k2m5n7p9r0s
    aip messages show m-01jd3q8k2m5n7p9r0s -o json
    """,
)
@click.argument("message")
def show(session: Session, message: str) -> None:
    """Show a message with its arguments, and the agent's answer, question or error."""
    with session.platform() as platform:
        record = platform.message(message)
    show_value(session, record, lambda: session.write("\n".join(_lines(record))))


@messages.command("cancel", examples="aip messages cancel m-01jd3q8k2m5n7p9r0s")
@click.argument("message")
def cancel(session: Session, message: str) -> None:
    """Cancel a message, and any work that an agent is doing on it.

    If the agent has already started durable work, that work still runs its `finally` blocks. They run as a separate clean-up
    message, which you can inspect with `aip messages show`. Cancelling a clean-up message abandons the clean-up.
    """
    with session.platform() as platform:
        record = platform.cancel_message(message)
    more = f"; its clean-up is {record['clean_up']['message']}" if "clean_up" in record else ""
    show_value(session, record, lambda: session.say(f"{message} is cancelled{more}"))


# These options select failed messages.
_selecting = option_set(
    click.option(
        "--cause",
        default="",
        metavar="CODE",
        help="Only this error code, or its beginning, such as model.",
    ),
    click.option(
        "--agent",
        default="",
        metavar="NAME",
        help="Only those to SERVICE.AGENT, or to any agent of SERVICE.",
    ),
    click.option(
        "--since",
        "since_s",
        type=TIME,
        default=0.0,
        metavar="TIME",
        help="Only those that failed since then: 2h, or a date.",
    ),
    click.option(
        "--until",
        "until_s",
        type=TIME,
        default=0.0,
        metavar="TIME",
        help="Only those that failed up to then.",
    ),
)


def _check_named(message: str | None, of_all: bool, chosen: Json) -> None:
    if bool(message) == (of_all or any(chosen.values())):
        raise UsageError(
            "name either one MESSAGE, or several with --cause, --agent, --since, --until or --all",
            hint="`aip messages failed` lists them",
        )


@messages.command(
    "failed",
    examples="""
    aip messages failed
    aip messages failed --agent shop --since 2h -o json
    """,
)
@_selecting
def failed(session: Session, **chosen: Any) -> None:
    """List the dead letters by cause and agent, and the messages that have stalled for ten minutes."""
    with session.platform() as platform:
        rows = platform.failed_messages(**chosen)
    has_key = "/" in chosen["agent"] and not is_channel(chosen["agent"])
    of_key = (
        "dead letters are grouped without keys; for one agent, use `aip messages list --state failed --agent`"
    )
    show_rows(session, rows, FAILED, nothing=of_key if has_key else "no message has failed")
    if any(row["cause"] == DIVERGED for row in rows):
        session.say(RETRIED_BY_RELEASE)


@messages.command(
    "retry",
    examples="""
    aip messages retry m-01jd3q8k2m5n7p9r0s
    aip messages retry --cause model.rejected
    aip messages retry --agent shop --since 2h
    """,
)
@click.argument("message", required=False)
@_selecting
@click.option("--all", "of_all", is_flag=True, help="All dead letters.")
@click.option("--fresh", is_flag=True, help="Start one MESSAGE as new work, which repeats its effects.")
def retry(session: Session, message: str | None, of_all: bool, fresh: bool, **chosen: Any) -> None:
    """Resend a message that ended without an answer, such as a dead letter, and print the new message's id.

    You can also resend all dead letters of a cause or period. Matching messages that have stalled are then retried immediately
    too. Durable work resumes from its recorded steps. The command fails if a dead letter could not be resent.
    """
    _check_named(message, of_all, chosen)
    if fresh and not message:
        raise UsageError(
            "--fresh repeats effects, so it takes one MESSAGE and cannot be used for a bulk retry",
            hint="leave out --fresh",
        )
    with session.platform() as platform:
        if message:
            record = platform.retry_message(message, fresh=fresh)
            show_value(session, record, lambda: session.write(record["message"]))
            return
        counts = platform.retry_messages(**chosen)
    summary = f"{counts['retried']:,} retried" + (f", {counts['woken']:,} woken" if counts["woken"] else "")
    if counts["left"]:
        raise AIPError(
            f"{summary}, {counts['left']:,} left unsent: {counts['problem']}",
            hint="repeat this command",
            **counts,
        )
    show_value(session, counts, lambda: session.say(summary))


@messages.command(
    "redo",
    examples="""
    aip messages redo --from lookup --agent office.claim --dry-run
    aip messages redo --from triage.ask --kind approval --yes
    aip messages redo m-01jd3q8k2m5n7p9r0s --from rate --result 1.08
    """,
)
@redo_options(required=True)
@selecting
@click.option("--all", "is_all", is_flag=True, help="All failed and waiting messages that have the step.")
@click.option("--dry-run", is_flag=True, help="Only show what would be asked again.")
@click.option("--yes", is_flag=True, help="Do not ask.")
def redo(session: Session, is_all: bool, dry_run: bool, yes: bool, **options: Any) -> None:
    """Redo failed and waiting messages from a recorded read, without repeating an effect.

    The work asks that read and the later ones again. It stops with `steps.diverged` where a recorded effect would differ or be
    left out. Name the messages by their IDs, or by the filters of `aip inbox`. The command shows them, asks, and acts on exactly
    those. It reports each message, and fails if one has failed.
    """
    order = take_order(options)
    with session.platform() as platform:
        result = shown = platform.redo_messages(**order, **options, all=is_all, dry_run=True)
        ids = [item["id"] for item in shown["items"] if item["done"]]
        announce(session, shown, "message")
        if ids and not dry_run:
            confirm(session, yes, f"redo {text.count(len(ids), 'message')}")
            result = platform.redo_messages(ids=ids, **order)
            result["items"] += (item for item in shown["items"] if not item["done"])
    report(session, {**result, "dry_run": dry_run, "more": shown["more"]})


@messages.command(
    "dismiss",
    examples="""
    aip messages dismiss m-01jd3q8k2m5n7p9r0s
    aip messages dismiss --cause refused.denied
    """,
)
@click.argument("message", required=False)
@_selecting
@click.option("--all", "of_all", is_flag=True, help="All dead letters.")
def dismiss(session: Session, message: str | None, of_all: bool, **chosen: Any) -> None:
    """Dismiss dead letters, so that they no longer appear in lists or alerts.

    A dead letter from a trigger is normally retried if its external event arrives again. A dismissed one is not.
    """
    _check_named(message, of_all, chosen)
    with session.platform() as platform:
        count = platform.dismiss_messages(message or "", **chosen)
    if message and not count:
        raise UsageError(
            f"message {message} is not one of your dead letters", hint=f"see aip messages show {message}"
        )
    show_value(session, {"dismissed": count}, lambda: session.say(f"{count:,} dismissed"))


@messages.command(
    "take",
    examples="""
    aip messages take queue/orders
    aip messages take queue/orders --count 10 --lease 5m -o json
    """,
)
@click.argument("queue")
@click.option("--count", type=click.IntRange(1), default=1, help="The maximum number of messages to take.")
@click.option("--lease", type=DURATION, default="1m", help="The lease: how long they are reserved for you.")
def take(session: Session, queue: str, count: int, lease: float) -> None:
    """Take messages from a queue. Settle each message before its lease expires, or another consumer gets it."""
    with session.platform() as platform:
        rows = platform.take_messages(queue, count, lease)
    show_rows(session, rows, TAKEN, nothing=f"nothing waits in {queue}")


@messages.command(
    "settle",
    examples="""
    aip messages settle m-01jd3q8k2m5n7p9r0s 4f1c9a7d03b2e865
    aip messages settle m-01jd3q8k2m5n7p9r0s 4f1c9a7d03b2e865 --error "no such order"
    """,
)
@click.argument("message")
@click.argument("lease")
@click.option("--error", default="", help="Why it was not handled: another consumer gets it.")
def settle(session: Session, message: str, lease: str, error: str) -> None:
    """Acknowledge a message that you took from a queue."""
    with session.platform() as platform:
        record = platform.settle_message(message, lease, error)
    show_value(session, record, lambda: session.say(f"{message} is {record['state']}"))


@messages.command(
    "subscribe",
    examples="""
    aip messages subscribe topic/news reviewer/1
    aip messages subscribe topic/news queue/orders
    aip messages subscribe topic/news https://hooks.example.com/aip
    """,
)
@click.argument("topic")
@click.argument("to")
@click.option(
    "--capability", default="", help="The agent's capability to call (default: its only one, else `ask`)."
)
def subscribe(session: Session, topic: str, to: str, capability: str) -> None:
    """Subscribe an agent, a queue or a URL to a topic."""
    with session.platform() as platform, session.saying_warnings():
        subscription = platform.subscribe(topic, to, capability)
    show_value(session, subscription, lambda: session.say(f"{to} gets what is sent to {topic}"))


@messages.command("unsubscribe", examples="aip messages unsubscribe topic/news queue/orders")
@click.argument("topic")
@click.argument("to")
def unsubscribe(session: Session, topic: str, to: str) -> None:
    """Remove a subscriber from a topic."""
    with session.platform() as platform:
        platform.unsubscribe(topic, to)
    session.say(f"{to} gets nothing more of {topic}")


@messages.command(
    "subscriptions",
    examples="""
    aip messages subscriptions
    aip messages subscriptions topic/news -o json
    """,
)
@click.argument("topic", required=False)
def subscriptions(session: Session, topic: str | None) -> None:
    """List the subscribers of one topic, or of all topics."""
    with session.platform() as platform:
        rows = platform.subscriptions(topic or "")
    show_rows(session, rows, SUBSCRIPTIONS, nothing="no subscriptions")


@messages.command(
    "answer",
    examples="""
    aip messages answer m-01jd3q8k2m5n7p9r0s 12
    aip messages answer m-01jd3q8k2m5n7p9r0s
    """,
)
@click.argument("message")
@click.argument("answer", required=False)
def answer(session: Session, message: str, answer: str | None) -> None:
    """Answer the question that a message's agent asked, with text or JSON. Without ANSWER you are prompted."""
    from ..protocols.questions import questions_in
    from .framework.question import can_ask, fill_in, typed_answer

    with session.platform() as platform:
        record: Json = platform.message(message)
        questions = questions_in(record)
        if not questions:
            raise UsageError(
                f"message {message} has no open question", hint=f"see aip messages show {message}"
            )
        if answer is None and not can_ask(session):
            raise UsageError(
                f"no answer was given, and message {message} asks: {questions[0]['text']}",
                hint="add the answer after the message's id",
            )
        answers = {}
        for question in questions[:1] if answer is not None else questions:
            session.say(question["text"])
            schema = question.get("schema", {})
            answers[question["id"]] = fill_in(schema) if answer is None else typed_answer(answer, schema)
        updated = platform.answer_message(message, answers)
    show_value(session, updated, lambda: session.say(f"{message} continues"))


def _lines(shown: Json) -> Iterator[str]:
    error, held = shown["error"] or {}, shown.get("approval")
    fields: list[tuple[str, Any]] = [
        (shown["message"], shown["state"]),
        ("to", _agent(shown)),
        ("from", shown["sender"]),
        ("priority", shown.get("priority")),
        ("accepted", text.moment(shown["accepted_at"])),
        ("ended", text.moment(shown["ended_at"])),
        ("failures", shown["failures"]),
        ("expires" if held else "next", text.moment(shown["due_at"])),
        ("arguments", shown["arguments"]),
        ("answer", shown["answer"]),
        *(("left out", gap) for gap in shown.get("left_out", ())),
        *(("slow", text.slow_step(step)) for step in shown.get("slow_steps", ())),
        ("waits" if shown["state"] in ("held", "scheduled") else "error", error.get("message")),
    ]
    if clean_up := shown.get("clean_up"):
        why = f" [{clean_up['code']}]" if clean_up["code"] else ""
        more = "" if clean_up["state"] == "done" else f"{why}: aip messages show {clean_up['message']}"
        fields.append(("clean-up", f"{clean_up['state']}{more}"))
    for wait in shown.get("waits") or filter(None, [held]):
        if wait.get("kind") == "doubt":
            fields.append(("resolve", how_to_resolve(wait["approval"])))
        elif wait["approval"]:
            fields.append(("decide", f"aip approve {shown['message']}/{wait['approval']}"))
    width = max(len(title) for title, _ in fields)
    yield from (
        f"{title:<{width}}  {text.line(str(value))}" for title, value in fields if value not in (None, "", 0)
    )
