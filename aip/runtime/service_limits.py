"""The limits that a service sets on the messages for one of its agents (`message_limits` in a plan).

The orchestrator publishes them with the running services, and the broker enforces them (`aip/messaging/admission.py`).
"""

from __future__ import annotations

import msgspec

# The values of `MessageLimits.key`. The last is followed by a path, as in `arguments.order.customer`.
BY_AGENT, BY_SENDER, BY_ARGUMENT = "agent", "sender", "arguments."
# The label by which the broker asks an agent to report the start of a message's code, and the text of that progress report.
STARTED = "aip:started"
REPORT_START = STARTED, "1"
NOT_STARTED = (
    "not_started"  # In the details of an error: an approval is needed before any code of the agent runs.
)
REPORT_AFTER_S = 0.05  # Work that ends sooner sends no report, since its answer serves as one.


class Limit(msgspec.Struct, frozen=True, omit_defaults=True):
    """A limit on a group of messages. The value 0 means no limit."""

    concurrency: int = 0
    starts: int = 0  # At most this many attempts start within any `period_s` seconds.
    period_s: float = 0.0


class MessageLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    whole: Limit = Limit()  # The limit on all messages for the agent.
    each: Limit = Limit()  # The limit on the messages that have the same key.
    key: str = BY_AGENT
