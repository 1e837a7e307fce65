"""Finds the differences between two executions of one turn, for the report of a rehearsal. Pure.

An *action* is a call that writes and is not refused. A call of a tool whose behaviour is undeclared is an action too, since a
plain function may write. The order of a turn's calls is ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from decimal import Decimal
from typing import Any, NamedTuple

from ...results.rehearsals import RehearsalSide, RehearsedCall
from .call_arguments import Change, changes, number_of

MENDED = "no longer failing"  # This change is reported, but not counted as a failure.
PAIRED = "paired"  # A pseudo-kind that counts the tool calls present in both executions.
HOW_OFTEN = "how often"  # The `aspect` of a difference in how often a read-only call is made.
NAME_CHARS_MAX = 64
_FACTORS = {Decimal(2): "doubled", Decimal(3): "tripled", Decimal("0.5"): "halved"}

Pair = tuple[str, RehearsedCall | None, RehearsedCall | None]


class Difference(NamedTuple):
    """One difference between two executions. It names tools, arguments, rules and errors, but never the turn's values."""

    kind: str
    subject: str
    phrase: str
    # What changed about `subject`, such as the names of a tool's changed arguments. The report groups differences by kind,
    # subject and aspect. It then tests whether chance explains each group.
    aspect: str = ""
    is_of_argument: bool = False  # True if this describes one argument of a changed call: "usd doubled".


def differences(before: RehearsalSide, after: RehearsalSide, known: Collection[str]) -> Iterator[Difference]:
    yield from _of_actions(before["calls"], after["calls"], known)
    for name, old, new in _pairs(before["calls"], after["calls"], known):
        for kind, verdict, phrase in (
            ("approvals", "approval", "held for approval"),
            ("refusals", "refused", "refused"),
        ):
            was, now = (call if call and call["verdict"] == verdict else None for call in (old, new))
            if now and not was:
                yield Difference(
                    kind, name, f"newly {phrase}" + (f" ({now['rule']})" if now["rule"] else ""), "new"
                )
            elif was and not now:
                yield Difference(kind, name, f"no longer {phrase if new else 'attempted'}", str(bool(new)))
        if new and not new["is_on_record"] and new["verdict"] != "refused":
            yield Difference("unrecorded", name, "without a record (not performed)")
        elif new and new.get("is_approximate"):
            yield Difference("wording", name, "answered from a similar call (approximate)")
    for attempt in after.get("blocked", ()):
        yield Difference("blocked", attempt, "affected")
    failed, fails = (side["error"]["code"] if side["error"] else "" for side in (before, after))
    if failed != fails:
        yield Difference("failures", fails or failed, "newly failing" if fails else MENDED, str(bool(fails)))
    if before["answer"] != after["answer"]:
        yield Difference("answers", "", "missing" if after["answer"] is None else "different")


def _of_actions(
    before: list[RehearsedCall], after: list[RehearsedCall], known: Collection[str]
) -> Iterator[Difference]:
    before, after = (
        [call for call in side if call["verdict"] != "refused" or not call["writes"]]
        for side in (before, after)
    )
    for name, old, new in _pairs(before, after, known):
        if old and new:
            yield Difference(PAIRED, name, "")
            yield from _of_arguments(old, new, known)
            continue
        alone, others = (old, after) if old else (new, before)
        assert alone is not None
        if not alone["writes"] and any(_distance(alone, other, known) == 0 for other in others):
            yield Difference("actions", name, f"made {'less' if old else 'more'} often", HOW_OFTEN)
        # Report calls that are no longer made, and new calls that write. A new read-only call needs no report here: either it
        # was executed, or it is reported elsewhere as `unrecorded`.
        elif old or alone["writes"]:
            yield Difference("actions", name, "no longer made" if old else "new", "gone" if old else "new")


def _of_arguments(old: RehearsedCall, new: RehearsedCall, known: Collection[str]) -> Iterator[Difference]:
    name, writes = new["capability"], old["writes"] or new["writes"]
    diffs = changes(old["arguments"], new["arguments"], known, writes=writes)
    # A read-only call, such as a search, may get a result in the rehearsal despite changed arguments. All its changes then
    # count as mere rewording.
    is_answered = not writes and new["is_on_record"]
    changed = [] if is_answered else [diff for diff in diffs if not diff.is_wording]
    if changed:
        keys = ", ".join(sorted(diff.name[:NAME_CHARS_MAX] for diff in changed))
        yield Difference("actions", name, "made with other arguments" + (keys and f" ({keys})"), keys)
    for diff in diffs:
        key = diff.name[:NAME_CHARS_MAX] or "its request"
        kind, how = ("actions", _how(diff)) if diff in changed else ("wording", "reworded")
        yield Difference(kind, name, f"{key} {how}", is_of_argument=True)


def _how(change: Change) -> str:
    old, new = number_of(change.old), number_of(change.new)
    if old is None or new is None or isinstance(change.old, str) or change.name.lower().endswith("id"):
        return "changed"
    return _FACTORS.get(new / old if old else old) or ("rose" if new > old else "fell")


def _distance(old: RehearsedCall, new: RehearsedCall, known: Collection[str]) -> int | None:
    """Return how many arguments differ by more than wording, or None if the calls are to different tools.

    `known` holds the ids, numbers and names that occur in the recorded turn.
    """
    if old["capability"] != new["capability"]:
        return None
    diffs = changes(old["arguments"], new["arguments"], known, writes=old["writes"] or new["writes"])
    return sum(not diff.is_wording for diff in diffs)


def _pairs(before: list[RehearsedCall], after: list[RehearsedCall], known: Collection[str]) -> Iterator[Pair]:
    """Pair up the calls in `before` and `after`, the most similar first.

    Yield (capability, old call, new call), with None in place of a missing counterpart.
    """
    left: dict[int, Any] = dict(enumerate(before))
    right: dict[int, Any] = dict(enumerate(after))
    for same in ("capability", "arguments", "verdict"), ("capability", "arguments"):
        for place, new in list(right.items()):
            at = next((at for at, old in left.items() if all(old[key] == new[key] for key in same)), None)
            if at is not None:
                yield new["capability"], left.pop(at), right.pop(place)
    ranked = sorted(
        (distance, old["verdict"] != new["verdict"], at, place)
        for at, old in left.items()
        for place, new in right.items()
        if (distance := _distance(old, new, known)) is not None
    )
    for *_, at, place in ranked:
        if at in left and place in right:
            yield right[place]["capability"], left.pop(at), right.pop(place)
    yield from ((old["capability"], old, None) for old in left.values())
    yield from ((new["capability"], None, new) for new in right.values())
