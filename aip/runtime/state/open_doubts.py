"""Warns an approver of what may be the same act as the call that awaits approval: effects in doubt, and equal requests.

Each conversation and agent has its own record of effects, so a second request for one payment is a new effect. Only the
approver can keep it from being paid twice.

An approval and an effect of one project may be the same act if they have the same tool or effect name, and

- the same idempotency key, or
- the same arguments, or
- arguments that cannot be compared, as with a connector's request, or directly after a crash.

They are compared when an approval is shown, so the effect may have come into doubt after the approval was requested. A closed
doubt still warns, whatever its outcome: an effect that did not happen is then performed by the work that has waited for it.
The shard compares them, by an index (`doubt_index.py`).

Two requests for approval in one project are *equal* if they have the same agent's name, tool or effect, and arguments. If both
agents have a key, that counts as an argument: `account/ada` and `account/bob` each return a deposit of their own. Replicas,
conversations and sub-agents have no such key, and so match any. The broker indexes its requests by their `request_digest`
(`guard/waiting.py`), so a row costs the same however many wait. It also remembers which of them were approved, and those warn
the requests that waited with them.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar, cast

from ..waits import arguments_digest
from .doubt import Doubt
from .shared_keys import unmarked

Row = TypeVar("Row", bound=Mapping[str, Any])
# A request's project, one of its groups, its id, and the time of its approval, which is None while it waits.
Request = tuple[str, str, str, float | None]
Caution = tuple[list[str], str]  # The ids of the doubts that a warning names, and its text.

MENTIONED_MAX = 5  # An approval names at most this many effects or equal requests.
# A closed doubt warns the approvals that are requested at most this long after its resolution, for as long as they wait.
SAME_LATER_S_MAX = 30 * 86_400.0
# The limit is shorter if the arguments cannot be compared, since every approval of the tool is then warned.
UNCOMPARED_LATER_S_MAX = 3 * 86_400.0


class Call(NamedTuple):
    """A call that awaits approval, as it is compared with doubts. `arguments` is their digest."""

    project: str
    name: str
    key: str
    arguments: str
    since_s: float

    @classmethod
    def of(cls, row: Mapping[str, Any], project: str = "") -> Call | None:
        """Return the call of an approval's row, if it has one. `project` counts if the row names none."""
        key = unmarked(row.get("effect_key", ""))
        if row["kind"] != "approval" or not (name := row["capability"] or key.partition(":")[0]):
            return None
        arguments = arguments_digest(row["arguments"])
        return cls(row.get("project", project), name, key, arguments, row.get("since_s") or 0.0)

    def repeats(self, doubts: Iterable[Doubt]) -> list[Doubt]:
        """Return the effects that this call may repeat. Those with its key or arguments come first."""
        same, uncompared = list[Doubt](), list[Doubt]()
        for doubt in doubts:
            if doubt.project != self.project or self.name not in (doubt.effect, doubt.capability):
                continue
            theirs = self.arguments and digest_under(self.name, doubt)
            later_s = self.since_s - (doubt.resolved_at or doubt.at) if doubt.is_closed else 0.0
            if self.key == first_key(doubt) or (theirs and theirs == self.arguments):
                same += [doubt] if later_s <= SAME_LATER_S_MAX else []
            elif not theirs and later_s <= UNCOMPARED_LATER_S_MAX:
                uncompared.append(doubt)
        return same + uncompared


def first_key(doubt: Doubt) -> str:
    """Return the idempotency key of the effect's first try."""
    return unmarked(doubt.key).partition("~try")[0]


def digest_under(name: str, doubt: Doubt) -> str:
    """Return the digest of a doubt's arguments, or "" if they are not those of a call of `name`."""
    return doubt.digest() if name == (doubt.capability or doubt.effect) else ""


def warning(doubts: list[Doubt], count: int, *, names_staff: bool) -> str:
    """Return the sentences that tell an approver what is known about these effects, which may be the first of `count`."""
    facts = [f"{doubt.id} {_outcome(doubt, names_staff)}" for doubt in doubts[:MENTIONED_MAX]]
    if (more := max(count, len(doubts)) - MENTIONED_MAX) > 0:
        facts.append(f"{more:,} more are or were in doubt")
    return f"Check first: an earlier request may be the same. {'; '.join(facts)}."


def _outcome(doubt: Doubt, names_staff: bool) -> str:
    if not doubt.is_closed:
        return "is in doubt, and may already have been carried out"
    if doubt.has_raised:
        return "has failed after it began, and may have been carried out"
    if not doubt.resolved_at:
        return "was in doubt until its work went on, and may have been carried out"
    who = doubt.resolved_by if names_staff and doubt.resolved_by else "a person"
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(doubt.resolved_at))
    if doubt.happened:
        return f"was in doubt, and {who} confirmed on {when} that it WAS CARRIED OUT"
    return (
        f"was in doubt until {who} released it for a new try on {when}, and may have been carried out since"
    )


# Equal requests ---------------------------------------------------------------------------------------------------------


def groups_of(digest: str) -> tuple[str, ...]:
    """Return the groups that list a request: that of its call with any key, and that of its call with its own key or none."""
    return (digest.partition("/")[0], digest) if digest else ()


def equal_groups(*rows: Mapping[str, Any]) -> list[str]:
    """Return the groups that list the requests which equal these rows."""
    digests = (row["request_digest"].partition("/") for row in rows if row["request_digest"])
    return [
        *{group for call, _, key in digests for group in ((f"{call}/", f"{call}/{key}") if key else (call,))}
    ]


def with_equal_requests(
    rows: Iterable[Row], of_broker: Iterable[Request], runs: Sequence[Mapping[str, Any]]
) -> list[Row]:
    """Return the rows, each with a warning if an equal request waits in the broker or in one of `runs`, or has waited with it.

    The warning names other people's requests, so it is not for end users.
    """
    of_runs = (
        (run["project"] or "", group, f"{run['run']}/{gate['task']}", None)
        for run in runs
        for gate in run["gates"]
        for group in groups_of(gate.get("request_digest", ""))
    )
    groups = defaultdict[tuple[str, str], dict[str, float | None]](dict)
    for project, group, id, approved_at_s in (*of_broker, *of_runs):
        # The limit keeps a list of equal requests linear. One of those in a group may be the row itself.
        if approved_at_s or len(groups[project, group]) <= 2 * MENTIONED_MAX:
            groups[project, group][id] = approved_at_s

    def warned(row: Row) -> Row:
        others = [
            (id, at_s)
            for group in equal_groups(row)
            for id, at_s in groups[row["project"], group].items()
            if id != row["id"] and (at_s is None or at_s > row["since_s"])
        ]
        named = sorted(others, key=lambda other: (other[1] is None, other[0]))[:MENTIONED_MAX]
        facts = "; ".join(
            f"{id} {'HAS BEEN APPROVED meanwhile' if at_s else 'is waiting too'}" for id, at_s in named
        )
        more = {
            "equal_requests": [id for id, _ in named],
            "question": f"An equal request exists: {facts}. {row['question']}",
        }
        return cast(Row, {**row, **more}) if named else row

    return list(map(warned, rows))
