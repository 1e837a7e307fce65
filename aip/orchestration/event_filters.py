"""Decides which webhook events a trigger accepts, so that one user request starts only one piece of work. Pure.

A webhook delivers more than new requests. A post may be edited or deleted, or an issue may be labelled. The resulting event, a
*follow-up*, repeats the text of the original request.

Each kind of follow-up has its own name, such as `issues.labeled` or `message.message_changed`. With `follow_ups: drop`, a
trigger accepts a follow-up only if its `events` setting lists that name. `follow_ups: take` is the default of `aip/v1`. With
it, a trigger also accepts these unlisted follow-ups:

    sender    follow-ups that are accepted
    slack     notices, such as "user joined"; never an edit or a deletion
    github    all, with one exception: a trigger with a `prompt` ignores edits and deletions of posts, because its model
              would act on the same post twice
"""

from __future__ import annotations

import difflib
import hashlib
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple, Protocol

import msgspec

from .event_types import OPEN_ENDED, names_of

UNLISTED = "+"  # The prefix for an event name that is newer than the lists in `event_types.py`.
SIMILARITY_MIN = 0.85  # A misspelled name is at least this similar to the right one.
# For each kind of GitHub post, the action that creates it.
GITHUB_POSTS = {
    **dict.fromkeys(("issues", "pull_request"), "opened"),
    **dict.fromkeys(("issue_comment", "commit_comment", "pull_request_review_comment"), "created"),
    **dict.fromkeys(("discussion", "discussion_comment"), "created"),
    "pull_request_review": "submitted",
}
GITHUB_REVISIONS = ("edited", "deleted")
SLACK_POSTS = (None, "bot_message", "file_share", "me_message", "thread_broadcast")  # Subtypes of `message`.
SLACK_REVISIONS = ("message_changed", "message_deleted")
# Slack's subscription names, by `channel_type`, where the two differ.
SLACK_SUBSCRIPTIONS = {"channel": "channels", "group": "groups"}
# A Stripe object has each of these events only once. Others, such as `updated`, may legitimately repeat with equal data.
STRIPE_ONCE = (".created", ".succeeded", ".completed", ".paid", ".async_payment_succeeded")
NEVER_DELIVERED = {
    "github": ("ping",),
    "slack": ("url_verification", "event_callback", "message.message_replied"),
    "stripe": ("v2.core.event_destination.ping",),
}


class Filter(Protocol):
    """The settings of a trigger that choose its events."""

    @property
    def webhook(self) -> str: ...
    @property
    def events(self) -> Sequence[str]: ...
    @property
    def follow_ups(self) -> str: ...
    @property
    def mode(self) -> str: ...
    @property
    def prompt(self) -> str: ...


class Fault(NamedTuple):
    message: str
    hint: str
    is_mistake: bool  # True for a certain mistake; False if the event may just be newer than AIP's lists.


def why_unwanted(trigger: Filter, event: Mapping[str, Any]) -> str:
    """Return the trigger setting that rejects a verified event (`events`, `follow_ups` or `mode`), or "" if it is accepted."""
    patterns = [pattern.removeprefix(UNLISTED) for pattern in trigger.events] or ["*"]
    type, data = event["type"], event["data"] if isinstance(event["data"], dict) else {}
    takes_follow_ups = trigger.follow_ups == "take"
    names, needs_name = [], False
    if trigger.webhook == "github" and isinstance(action := data.get("action"), str):
        names = [f"{type}.{action}"]
        if GITHUB_POSTS.get(type, action) != action:
            needs_name = not takes_follow_ups or (action in GITHUB_REVISIONS and bool(trigger.prompt))
    elif trigger.webhook == "slack" and type == "message" and isinstance(post := data.get("event"), dict):
        subtype, place = post.get("subtype") or None, str(post.get("channel_type"))
        if subtype in SLACK_POSTS:
            names = [f"message.{part}" for part in (SLACK_SUBSCRIPTIONS.get(place, place), subtype) if part]
        # This Slack event is not a new post, but an edit or a notice such as "user joined". Users expect `message.*` to match
        # only new posts, so compare the exact name.
        elif f"message.{subtype}" in patterns:
            return ""
        else:
            needs_name = not takes_follow_ups or subtype in SLACK_REVISIONS
    elif (trigger.webhook, type) == ("slack", "app_rate_limited"):
        needs_name = not takes_follow_ups and type not in patterns
    if any("." in pattern and fnmatchcase(name, pattern) for pattern in patterns for name in names):
        return ""
    if not any(fnmatchcase(type, pattern) for pattern in patterns):
        return "events"
    if trigger.mode != "both" and data.get("livemode") is (trigger.mode == "test"):
        return "mode"
    return "follow_ups" if needs_name else ""


def occurrence_of(sender: str, event: Mapping[str, Any]) -> str:
    """Return the key for recognising duplicates of an event.

    This is the event's id, or a hash of its content for Stripe events that may arrive twice with different ids.
    """
    body = event.get("data")
    if sender == "stripe" and event["type"].endswith(STRIPE_ONCE) and isinstance(body, dict):
        changed = body["data"].get("object") if isinstance(body.get("data"), dict) else None
        if isinstance(changed, dict) and changed.get("id"):
            facts = [event["type"], body.get("account"), body.get("livemode"), changed]
            return hashlib.sha256(msgspec.json.encode(facts, order="sorted")).hexdigest()
    return str(event["id"])


def fault_of(sender: str, pattern: str) -> Fault | None:
    """Return the fault of an `events` pattern that matches no known event of the sender, or None if it is fine."""
    if sender not in OPEN_ENDED:
        return None
    if pattern.removeprefix(UNLISTED) in NEVER_DELIVERED[sender]:
        return Fault("is never passed on to a trigger", "remove it", True)
    if pattern.startswith((UNLISTED, *OPEN_ENDED[sender])):
        return None
    names = names_of(sender)
    # GitHub and Slack events are named TYPE.DETAIL. As in `why_unwanted`, a pattern without a dot matches only the TYPE.
    is_detailed = sender != "stripe" and "." in pattern
    if any(
        fnmatchcase(name, pattern) for name in names if is_detailed or sender == "stripe" or "." not in name
    ):
        return None
    meant = [name for name in sorted(names) if name.endswith(f".{pattern}")][:1]
    if any(name.startswith(f"{pattern}.") for name in names):
        meant = [f"{pattern}.*"]
    meant = meant or difflib.get_close_matches(pattern[:100].lower(), sorted(names), 1, SIMILARITY_MIN)
    hint = f"if {sender} has added it since this version of AIP, write {UNLISTED} before it"
    return Fault(
        f"matches no event that {sender} sends",
        f"did you mean `{meant[0]}`? Or, {hint}" if meant else hint,
        is_mistake=bool(meant) or is_detailed,
    )
