"""Draws pieces of work from a seed, and a life of their application from the first seed of a batch."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

SERVICE = "shop"
PIECE_KINDS = {
    "timer": 2,
    "repeating timer": 2,
    "trigger": 1,
    "sleep": 3,
    "topic": 2,
    "address": 2,
    "schedule": 1,
    "workflow": 1,
    "call": 3,
    "send": 2,
}
"""Each kind has this weight. A `workflow` is a scheduled plan that a person starts, and a `schedule` starts by its cron."""
REPEATING = ("repeating timer", "trigger", "schedule")
EVENT_KINDS = {
    "release": 7,
    "rollback": 2,
    "restart": 1,
    "kill": 3,
    "downtime": 2,
    "cancellation": 1,
    "resubmission": 1,
    "retention": 2,
}
"""After a `cancellation`, the next start submits the service, perhaps with new code. A `resubmission` does so at once."""
CANCELLING = ("cancellation", "resubmission")
FAULTS = ("declined", "lost request", "lost answer", "bug")
# Work is cut before an effect, or within it: before the ledger has got the request, or before its answer has come.
SPOTS = ("before", "before", "request", "answer")
NEVER = "0 3 29 2 *"  # Only a person starts the schedule of a `workflow`.
WAITS_S = (3, 8, 25, 70, 150)
PERIODS_S = (4, 9, 20, 30, 45, 60)
# A platform counts about a hundred missed times for each downtime, so the shortest period must fit in less often.
DOWN_S_MAX = 200


@dataclass(frozen=True, slots=True)
class Piece:
    """A piece of work, of which each *occurrence* pays the parts `a` and `b`. Its id is also the key of its agent.

    `moments` are shares of the life, at which a client makes its requests: the first begins the piece, and each other one uses
    it. `fault` strikes the part `fault_at` once. `cut` is the part and the spot at which the next event finds the last request.
    """

    id: str
    seed: int
    kind: str
    moments: tuple[float, ...]
    how: str = ""
    wait_s: int = 0
    every_s: int = 0
    cron: str = ""
    overlap: str = ""
    catch_up: str = ""
    fault: str = ""
    fault_at: str = ""
    cut: str = ""
    seeks_kill: bool = False
    compensates: bool = False

    @property
    def parts(self) -> tuple[str, ...]:
        """The reference: each occurrence books exactly these payments, in this order."""
        return ("a", "refund") if self.compensates else ("a", "b")


class Event(NamedTuple):
    """The end of one *phase* of a life. The next phase runs the code `version`, after `down_s` without a platform.

    A `stop` is `clean`, `kill`, or `kill cells`, which differs from `kill` only on Ray. If `is_attended`, an operator works
    through the inbox in the next phase.
    """

    kind: str
    stop: str
    version: int
    down_s: int
    is_attended: bool

    def __str__(self) -> str:
        return f"{self.kind} ({self.stop}, version {self.version}, {self.down_s} s down)"


class Life(NamedTuple):
    """The events of an application, whose clock first shows `second` if it can be set. The phase `len(events)` is the last."""

    second: int
    events: tuple[Event, ...]

    def version_in(self, phase: int) -> int:
        return self.events[:phase][-1].version if phase else 1

    @property
    def ages(self) -> bool:
        """Whether one more phase follows a month after the last, where the clock can be moved."""
        return any(event.kind == "retention" for event in self.events)

    def phases_of(self, piece: Piece) -> list[int]:
        """Return the phase of each request. A request with a cut needs an event behind it, and may wait for the next kill."""
        phases = [int(moment * (len(self.events) + 1)) for moment in piece.moments]
        if piece.seeks_kill:
            ahead = range(phases[-1], len(self.events))
            phases[-1] = next((phase for phase in ahead if self.events[phase].stop != "clean"), phases[-1])
        return [min(phase, len(self.events) - bool(piece.cut)) for phase in phases]


def chosen(weights: Mapping[str, int], only: Sequence[str]) -> dict[str, int]:
    """Return the kinds that `only` names, or all if it names none of them."""
    return {kind: weight for kind, weight in weights.items() if kind in only} or dict(weights)


def life_of(seed: int, only: Sequence[str] = ()) -> Life:
    """Draw a life. Many seeds share it, so it has a release and an ending, unless `only` chooses its events."""
    rng = random.Random(f"life {seed}")
    while True:
        life = _life(rng, chosen(EVENT_KINDS, only))
        kinds = {event.kind for event in life.events}
        if EVENT_KINDS.keys() & set(only) or ("release" in kinds and kinds & {*CANCELLING, "retention"}):
            return life


def _life(rng: random.Random, weights: dict[str, int]) -> Life:
    events, version, newest = list[Event](), 1, 1
    for _ in range(rng.randint(4, 7)):
        kind = _weighted(rng, weights)
        if kind == "rollback" and newest > 1:
            version = rng.choice([other for other in range(1, newest + 1) if other != version])
        elif kind in ("release", "rollback"):
            kind, version, newest = "release", newest + 1, newest + 1
        elif kind == "cancellation" and rng.random() < 0.5:
            version = newest = newest + 1
        is_killed = kind == "kill" or (kind != "restart" and rng.random() < 0.25)
        stop = rng.choice(("kill", "kill cells")) if is_killed else "clean"
        if kind == "downtime":
            stop, down_s = stop.removesuffix(" cells"), rng.randint(65, DOWN_S_MAX)
        else:
            down_s = rng.choice((0, 0, 5, 20, 50))
        events.append(Event(kind, stop, version, down_s, rng.random() < 0.3))
    return Life(rng.randrange(60), tuple(events))


def pieces_of(seed: int) -> list[Piece]:
    rng = random.Random(f"pieces {seed}")
    return [_piece(rng, f"s{seed}p{number}", seed) for number in range(rng.randint(1, 3))]


def _weighted(rng: random.Random, weights: dict[str, int]) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]


def _piece(rng: random.Random, id: str, seed: int) -> Piece:
    kind = _weighted(rng, PIECE_KINDS)
    # Most pieces begin early, so that several events lie ahead of them.
    piece = Piece(id, seed, kind, (rng.random() ** 2,))
    later = sorted(rng.uniform(piece.moments[0], 0.999) for _ in range(rng.randint(1, 2)))
    match kind:
        case "timer":
            piece = replace(piece, how=rng.choice(("after", "at")), wait_s=rng.choice(WAITS_S))
        case "sleep" if rng.random() < 0.3:
            piece = replace(piece, how="event", moments=(*piece.moments, later[-1]))
        case "sleep":
            piece = replace(piece, how=rng.choice(("send", "call")), wait_s=rng.choice(WAITS_S))
        case "topic":
            piece = replace(piece, how=rng.choice(("name", "address")), moments=(*piece.moments, *later))
        case "address":
            piece = replace(piece, how=rng.choice(("send", "call")), moments=(*piece.moments, *later))
        case "workflow":
            piece = replace(piece, cron=NEVER, wait_s=rng.choice((0, 0, *WAITS_S)))
        case "repeating timer" if rng.random() < 0.8:
            piece = replace(piece, every_s=rng.choice(PERIODS_S))
        case "repeating timer" | "trigger" | "schedule":
            piece = replace(piece, cron=rng.choice(("* * * * *", "*/2 * * * *", "1-59/2 * * * *")))
    if kind in REPEATING:
        overlap, catch_up = ("", "", "skip", "queue", "allow"), ("", "", "none", "one", "all")
        piece = replace(piece, overlap=rng.choice(overlap), catch_up=rng.choice(catch_up))
    if kind in ("workflow", "schedule") and rng.random() < 0.35:
        piece = replace(piece, compensates=True)
    if kind in ("call", "send", "workflow", "topic", "address") and rng.random() < 0.6:
        part = "a" if piece.wait_s else rng.choice(("a", piece.parts[1], piece.parts[1]))
        piece = replace(piece, cut=f"{part} {rng.choice(SPOTS)}", seeks_kill=rng.random() < 0.6)
    # A fault must not keep the work from reaching its cut.
    parts = [part for part in piece.parts if not piece.cut or (part != "a" and piece.cut[0] == "a")] or [
        part for part in piece.parts if piece.cut == f"{part} before"
    ]
    if parts and rng.random() < (0.6 if kind in ("workflow", "schedule") else 0.35):
        piece = replace(piece, fault=rng.choice(FAULTS), fault_at=rng.choice(parts))
    if piece.compensates and piece.fault == "bug":  # The operator only dismisses a run that is undone.
        piece = replace(piece, fault="declined")
    return piece
