"""The kinds of triggers, which send messages to the agents of a service. Each kind is one class in `KINDS`. Pure.

The parser (`parse/triggers.py`) makes these values. The record of a run and the manifest of an agent store a trigger as a
map of its settings, and `kind_of(stored).of(stored)` reads that map. The broker turns each event into a message
(`actors/broker/triggers.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Self

import msgspec

from .schedules import CatchUp, Overlap, Schedule
from .signature_scheme import Scheme
from .webhook_senders import SENDERS, UNLISTED, Described, Filter, GitHubByDelivery, Sender


class Trigger(msgspec.Struct, frozen=True):
    """The settings that all kinds share. Stored triggers rely on these defaults, which differ from those of a plan."""

    # The plan key that selects this kind. It is also the issuer of the trigger's principal (`aip.base.principals.TRIGGERS`).
    kind: ClassVar[str]
    keys: ClassVar[tuple[str, ...]]  # The plan keys that other kinds may not have.

    name: str
    stored: dict[str, Any]  # The stored form. It has only the settings that the plan writes or implies.
    agent: str = ""
    capability: str = ""
    prompt: str = ""
    arguments: dict[str, Any] = {}
    # If set, the agent with this key gets all events in order. Otherwise each event gets its own agent.
    key: str = ""
    attempts: int = 0
    within_s: float = 0.0
    role: str = "operator"
    # If set, the trigger delivers an external event of this name, instead of sending a message to its agent.
    delivers: str = ""
    priority: str = ""

    @classmethod
    def of(cls, stored: Mapping[str, Any]) -> Self:
        """Return the trigger that has this stored form."""
        return msgspec.convert({**stored, "stored": stored}, cls)

    def schedule(self) -> Schedule | None:
        """Return the times at which the platform fires the trigger, or None if its events come from outside."""
        return None

    def occurrence_of(self, event: Mapping[str, Any]) -> str:
        """Return the key by which duplicates of an event are recognised."""
        return str(event["id"])


class CronTrigger(Trigger, frozen=True):
    """Fires at set times."""

    kind = "cron"
    keys = ("cron", "timezone", "overlap", "catch_up")

    cron: str = ""
    timezone: str = "UTC"
    overlap: Overlap = Overlap.SKIP  # This default is not in force: see `Schedule.follows_work`.
    catch_up: CatchUp = CatchUp.ONE

    def schedule(self) -> Schedule:
        chosen = tuple(key for key in ("overlap", "catch_up") if key in self.stored)
        return Schedule(
            self.name,
            self.cron,
            0.0,
            timezone=self.timezone,
            overlap=self.overlap,
            catch_up=self.catch_up,
            chosen=chosen,
        )


class WebhookTrigger(Trigger, frozen=True):
    """Fires for each signed webhook that the gateway receives and the trigger's filters accept."""

    kind = "webhook"
    keys = ("webhook", "secret", "events", "delivers")

    webhook: str | Scheme = Sender.name
    secret: str = ""
    events: tuple[str, ...] = ()
    follow_ups: str = "take"
    mode: str = "both"
    repeats: str = "same_body"

    @property
    def sender(self) -> Sender:
        if self.repeats == "same_id":
            return GitHubByDelivery()
        return SENDERS[self.webhook] if isinstance(self.webhook, str) else Described(self.webhook)

    def occurrence_of(self, event: Mapping[str, Any]) -> str:
        return self.sender.occurrence_of(event)

    def why_unwanted(self, event: Mapping[str, Any]) -> str:
        """Return the plan key that rejects a verified event (`events`, `follow_ups` or `mode`), or "" if it is accepted."""
        patterns = [pattern.removeprefix(UNLISTED) for pattern in self.events] or ["*"]
        wanted = Filter(patterns, self.follow_ups == "take", self.mode, bool(self.prompt))
        data = event["data"] if isinstance(event["data"], dict) else {}
        return self.sender.why_unwanted(wanted, event["type"], data)


KINDS: tuple[type[Trigger], ...] = (CronTrigger, WebhookTrigger)


def kind_of(keys: Mapping[str, Any]) -> type[Trigger]:
    """Return the first kind whose key is in `keys`. Without any, the parser reports the missing keys of a webhook."""
    return next((kind for kind in KINDS if kind.kind in keys), WebhookTrigger)
