"""`aip conversations`: lists, shows, renames and deletes a person's own conversations (docs/guides/chat.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from .chat import last_conversation
from .chat_view import by_answer, money, show_turn
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Session

if TYPE_CHECKING:
    from ..client.chat import ChatAPI

COLUMNS = (
    Column("CONVERSATION", lambda row: row["conversation"]),
    Column("AGENT", lambda row: row["agent"]),
    Column("STATE", lambda row: row["state"]),
    Column("TURNS", lambda row: row["turn_count"], right=True),
    Column("COST", lambda row: money(row["usage"]), right=True),
    Column("CHANGED", lambda row: text.moment(row["changed_at_s"])),
    Column("TITLE", lambda row: text.line(row["title"], 60)),
)


@click.group(
    "conversations",
    cls=CommandGroup,
    examples="""
    aip conversations list
    aip conversations rename last "My broken lamp"
    """,
)
def conversations() -> None:
    """Manage your conversations of `aip chat`: list, show, rename, rm.

    ID is a conversation id from `aip conversations list`, or `last`.
    """


def _find(api: ChatAPI, id: str) -> str:
    return last_conversation(api) if id == "last" else id


@conversations.command("list", examples="aip conversations list --agent desk.support")
@click.option("--agent", default="", help="Only those with this agent.")
@click.option(
    "--limit",
    type=click.IntRange(1, 1_000),
    default=100,
    show_default=True,
    help="The maximum number to list.",
)
def list_(session: Session, agent: str, limit: int) -> None:
    """List your conversations, the latest first."""
    with session.platform() as platform:
        rows = platform.chat.conversations(agent=agent, limit=limit)
    show_rows(session, rows, COLUMNS, nothing="you have no conversations; `aip chat` lists the agents")


@conversations.command("show", examples="aip conversations show last")
@click.argument("id")
def show(session: Session, id: str) -> None:
    """Print a conversation, with its tool calls and its cost."""
    with session.platform() as platform:
        conversation = platform.chat.conversation(_find(platform.chat, id))

    def render() -> None:
        for turn in by_answer(conversation):
            show_turn(session, turn)

    show_value(session, conversation, render)


@conversations.command("rename", examples='aip conversations rename last "My broken lamp"')
@click.argument("id")
@click.argument("title")
def rename(session: Session, id: str, title: str) -> None:
    """Give a conversation another title."""
    with session.platform() as platform:
        chat = platform.chat.rename(_find(platform.chat, id), title)
    show_value(session, chat, lambda: session.say(text.line(f"{chat['conversation']}: {chat['title']}")))


@conversations.command("rm", examples="aip conversations rm last")
@click.argument("id")
def rm(session: Session, id: str) -> None:
    """Delete a conversation from the disk, with its transcripts."""
    with session.platform() as platform:
        id = _find(platform.chat, id)
        platform.chat.delete(id)
    show_value(session, {"conversation": id, "deleted": True}, lambda: session.say(f"{id} is deleted"))
