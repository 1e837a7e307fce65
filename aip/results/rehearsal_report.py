"""The differences that a rehearsal has found."""

from typing import TypedDict


class RehearsalChange(TypedDict):
    """One kind of difference from the record."""

    transcripts: list[str]  # Of the turns that have it.
    noise: int  # Turns of the unchanged sample that have it.
    beyond_noise: int  # Turns in which noise does not explain it. Thresholds apply to these.
    lines: list[str]  # Such as `refund: 3 calls are no longer made, 1 is new`.


class RehearsalReport(TypedDict):
    """`usage` and `scores` have a value for each side: `recorded` and `rehearsed`, and for the unchanged sample `sample`
    (its record) and `control`."""

    cases: int
    compared: int
    controls: int  # The size of the unchanged sample.
    skipped: dict[str, int]  # Turns by reason.
    # By kind: `blocked`, `actions`, `approvals`, `refusals`, `failures`, `unrecorded`, `wording`, `answers`.
    changes: dict[str, RehearsalChange]
    usage: dict[str, dict[str, int]]  # Sums by unit: `usd_micro`, `tokens`.
    scores: dict[str, dict[str, float]]  # Means by name.
    scorer_errors: dict[str, str]  # The first of each scorer.
