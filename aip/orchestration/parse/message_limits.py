"""Reads the keys `message_limits` and `priority` of a service's agent."""

from __future__ import annotations

from ...runtime.new_message import PRIORITIES
from ...runtime.service_limits import BY_AGENT, Limit, MessageLimits
from . import vocabulary as v
from .reader import Key, Section, choice, duration, integer, map_of, text

STARTS_MAX = 1_000_000  # The broker remembers the time of each start in the period.
_EXAMPLE = "write concurrency: 10, or starts: 100 with per: 1m"
PRIORITY = Key(
    choice(PRIORITIES[::-1]),
    "In a service, chats and other requests for the agent have this priority, unless they bring one.",
)


def _keys(whose: str) -> dict[str, Key]:
    return {
        "concurrency": Key(integer(1, v.CONCURRENCY_MAX), f"At most this many {whose} run at once."),
        "starts": Key(
            integer(1, STARTS_MAX),
            f"At most this many {whose} start within any period of the length `per`. Each attempt counts.",
        ),
        "per": Key(duration(), "The limit `starts` applies to a period of this length, such as `1m`."),
    }


_KEY = Key(
    text(
        r"^(agent|sender|arguments(\.[^.\s${}]{1,100}){1,16})$",
        "write agent, sender, or the path of an argument, such as arguments.order.customer",
    ),
    "A message's key is the key in its agent's address (`agent`), its sender (`sender`), or one of its "
    "arguments, such as `arguments.order.customer`. The keys take turns.",
    BY_AGENT,
)
MESSAGE_LIMITS = map_of(
    {
        **_keys("messages for the agent"),
        "each": Key(
            map_of({"key": _KEY, **_keys("messages with the same key")}),
            "These limits apply to each key, such as each customer.",
        ),
    }
)


def message_limits(agent: Section) -> MessageLimits | None:
    if (section := agent.read("message_limits")) is None:
        return None
    each = section.read("each")
    if each is not None and each.node.value == {}:
        section.problem("each", "plan.missing", f"{each.what} sets no limit", _EXAMPLE)
    if section.node.value == {}:
        agent.problem("message_limits", "plan.missing", f"{section.what} sets no limit", _EXAMPLE)
    if each is None:
        return MessageLimits(_limit(section))
    return MessageLimits(_limit(section), _limit(each), each.read("key"))


def _limit(section: Section) -> Limit:
    if "starts" in section or "per" in section:
        section.require("starts", "say how many messages may start in the period: starts: 100")
        section.require("per", "give the period of starts: per: 1m")
    return Limit(section.read("concurrency") or 0, section.read("starts") or 0, section.read("per") or 0.0)
