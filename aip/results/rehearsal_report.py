"""Result types for the differences that a rehearsal finds between recorded and rehearsed turns."""

from typing import TypedDict


class RehearsalChange(TypedDict):
    """One kind of difference between the rehearsed and the recorded turns."""

    transcripts: list[str]  # The transcript ids of the turns with this difference.
    noise: int  # The number of turns that also show this difference when rerun with the unchanged version.
    # The number of turns whose difference is not explained by random variation. Thresholds apply to this number.
    beyond_noise: int
    lines: list[str]  # Summary lines, such as `refund: 3 calls are no longer made, 1 is new`.


class RehearsalReport(TypedDict):
    """The summary of a rehearsal, which reruns recorded turns with a changed version of an agent.

    A sample of the turns is also rerun with the unchanged version, to measure random variation.

    `usage` and `scores` each have four keys. `recorded` and `rehearsed` describe the rehearsed turns, as recorded and as rerun.
    `sample` and `control` describe the sample, as recorded and as rerun with the unchanged version.
    """

    cases: int
    compared: int
    controls: int  # The number of turns that were also rerun with the unchanged version, for comparison.
    skipped: dict[str, int]  # The number of skipped turns, by reason.
    # The differences by kind: `blocked`, `actions`, `approvals`, `refusals`, `failures`, `unrecorded`, `wording`, `answers`.
    changes: dict[str, RehearsalChange]
    # Totals by result set (such as `recorded`), then `usd_micro` or `tokens`.
    usage: dict[str, dict[str, int]]
    scores: dict[str, dict[str, float]]  # Mean scores by result set (such as `recorded`), then by score name.
    scorer_errors: dict[str, str]  # The first error that each scorer raised.
