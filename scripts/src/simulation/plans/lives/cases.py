"""Draws one *case* from a seed: work whose code and rules each release really edits.

The seeds of a batch share the events of a life, but each case has its own capabilities, its own rule and its own edits.

    kind        a client asks, in most phases, for                            its own edits
    invoice     a payment under a business key, and an earlier one again      renamed effect
    standing    the same, in a run whose agent has a key and checks its State
    reminder    a timer that is due after the next event                      renamed parameter
    order       a message that sleeps until an event of a later phase         renamed parameter
    allowance   two payments under a rule that limits their count             renamed, respelled or stricter rule
    run         once: a run that pays, waits, and pays again under that rule  renamed or stricter rule
    rows        a payment; after a release also bad rows, which fail

Any release may instead change the case's amount or a comment. A rollback returns to the code of an earlier version.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from .generate import Life, chosen

CASE_KINDS = {"invoice": 4, "standing": 1, "reminder": 3, "order": 3, "allowance": 3, "run": 2, "rows": 1}
OWN_EDITS = {
    "invoice": ("renamed effect",),
    "reminder": ("renamed parameter",),
    "order": ("renamed parameter",),
    "allowance": ("renamed rule", "respelled rule", "stricter rule"),
    "run": ("renamed rule", "stricter rule"),
}
HARMLESS_EDITS = ("changed amount", "comment")
EDITS = (*dict.fromkeys(edit for edits in OWN_EDITS.values() for edit in edits), *HARMLESS_EDITS)


class Revision(NamedTuple):
    """The code and the rule of one case in one version. `prefix` begins the rule's `capability`, and changes no meaning."""

    usd: int = 100
    comments: int = 0
    effect: str = "pay"
    parameter: str = "order"
    rule: str = "cap"
    prefix: str = ""
    limit: int = 0

    def edited(self, edit: str) -> Revision:
        """Return the next revision. A second renaming restores the first name, so held work may fit again."""
        return {
            "changed amount": self._replace(usd=self.usd - 7),
            "comment": self._replace(comments=self.comments + 1),
            "renamed effect": self._replace(effect="transfer" if self.effect == "pay" else "pay"),
            "renamed parameter": self._replace(parameter="ref" if self.parameter == "order" else "order"),
            "renamed rule": self._replace(rule="ceiling" if self.rule == "cap" else "cap"),
            "respelled rule": self._replace(prefix="" if self.prefix else "teller."),
            "stricter rule": self._replace(limit=max(1, self.limit - 2)),
        }[edit]

    def towards(self, wanted: Revision) -> Revision:
        """Return this revision with only those changes of `wanted` that no check may refuse."""
        return self._replace(usd=wanted.usd, comments=wanted.comments, limit=wanted.limit)


@dataclass(frozen=True, slots=True)
class Case:
    """A case, of which each *occurrence* makes one payment.

    A cancellation of the service finds `backlog` further messages of it. Work that waits for an event gets it `pause` phases
    later. If the case `is_spoiled`, the client then cancels an `order`, and the bank declines the second payment of a `run`.
    """

    id: str
    seed: int
    kind: str
    edits: tuple[str, ...] = HARMLESS_EDITS
    backlog: int = 0
    pause: int = 1
    is_spoiled: bool = False

    @property
    def has_rule(self) -> bool:
        return self.kind in ("allowance", "run")

    def edit_of(self, version: int) -> str:
        """Return the edit with which a version has begun."""
        return random.Random(f"edit {self.seed} {version}").choice(self.edits)

    def revision_in(self, life: Life, phase: int) -> Revision:
        """Return the revision that the authors want in a phase. A new version edits the one before it."""
        revisions, version = {1: Revision(limit={"allowance": 5, "run": 2}.get(self.kind, 0))}, 1
        for event in life.events[:phase]:
            revisions.setdefault(event.version, revisions[version].edited(self.edit_of(event.version)))
            version = event.version
        return revisions[version]


def case_of(seed: int, only: Sequence[str] = ()) -> Case:
    """Draw a seed's case. If `only` names edits and no kind of case, the case is of a kind that has one of these edits."""
    rng, edits = random.Random(f"case {seed}"), set(only) & set(EDITS)
    fitting = [kind for kind, own in OWN_EDITS.items() if edits & set(own)]
    kinds = chosen(CASE_KINDS, only if CASE_KINDS.keys() & set(only) else fitting)
    kind = rng.choices(list(kinds), list(kinds.values()))[0]
    own = OWN_EDITS.get(kind, ())
    # About half of a case's edits are its own.
    possible = (*own * (2 // len(own) or 1), *HARMLESS_EDITS) if own else HARMLESS_EDITS
    allowed = tuple(edit for edit in possible if edit in edits or not edits) or ("comment",)
    backlog, pause = rng.choice((0, 0, 4, 16)), rng.choice((1, 1, 2))
    return Case(f"s{seed}c0", seed, kind, allowed, backlog, pause, rng.random() < 0.35)
