"""Durable messages, queues, topics and webhooks (docs/guides/messages.md)."""

from __future__ import annotations

from typing import Any, TypedDict


class MessageRow(TypedDict):
    """A message as lists show it. `message` is its id."""

    message: str
    state: str
    sender: str
    recipient: str
    capability: str
    conversation: str
    accepted_at: float
    changed_at: float
    ended_at: float | None
    failures: int
    due_at: float | None
    timer: str
    every_s: float | None


class MessageView(MessageRow):
    """A message with its content and its outcome."""

    arguments: Any
    said: list[Any]
    answer: Any
    error: dict[str, Any] | None
    approval: dict[str, Any] | None
