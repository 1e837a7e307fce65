"""Finds the rules that an edited rule has replaced, so that an edit frees no amount. No I/O.

A sum is stored under a digest of its rule's `capability` and `total`, which together are its *series*. An edit of these begins
a new series, and nothing declares which one it replaces. So each sum starts from those of its likely predecessors:

    a series that no rule has any more    passes its sums to the closest series that have begun since
    a series that has begun               also takes those of the closest such series with the same `of`

A sum passes to a rule on other capabilities only if one of them may have been renamed: the old rule names a capability that no
new rule has, and the new rule one that no old rule had. So rules that are edited together keep their own sums.

A wrong guess makes a total too high, and so can only stop a call. To start at zero, keep the old rule with `mode: log`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import permutations
from typing import NamedTuple

import msgspec

from ...base.formats.amounts import PER_DAY, PER_MONTH
from ...runtime.spending import period_end_s
from .origin import digest
from .rules import GROUPINGS, Rule, Total

PERIODS = {"day": PER_DAY, "month": PER_MONTH, "ever": ""}  # The shortest comes first.
COUNT = "1"  # The `of` of a rule that counts calls.


class Series(msgspec.Struct, frozen=True, array_like=True):
    """The part of a rule that names its sums."""

    tenant: str
    plan: str
    capability: tuple[str, ...]
    of: str
    per: str
    by: tuple[str, ...]

    def __str__(self) -> str:
        total = f"{{of: {self.of}, by: [{', '.join(self.by)}], per: {self.per}}}"
        return f"capability: [{', '.join(self.capability)}], total: {total}"

    @property
    def groups(self) -> set[str]:
        """The parts of `by` that divide the project's total."""
        return {*self.by} - {"project"}

    @property
    def names(self) -> set[str]:
        """The capabilities' names without their agents."""
        return {pattern.rpartition(".")[2] for pattern in self.capability}

    @property
    def whole_key(self) -> str:
        """The key of the total over all groups."""
        return digest(*msgspec.structs.astuple(self))

    def keys_for(self, heir: Series, group: Mapping[str, str]) -> Iterator[str]:
        """Yield the keys under which this series may have counted the amounts of one `group` of the series `heir`.

        A new expression in `by` may be a lost one under another name. Groups that are merged count as the whole.
        """
        lost, new = sorted(self.groups - group.keys()), heir.groups - self.groups - {*GROUPINGS}
        if len(new) < len(lost):
            yield self.whole_key
        for names in permutations(new, len(lost)):
            renamed = {old: group[name] for old, name in zip(lost, names, strict=True)}
            yield sum_name(self.tenant, self.plan, self.capability, self, {**group, **renamed})

    def covers(self, former: Series) -> bool:
        """Return whether the sums of `former` are sure to have all amounts of this series' groups and period, in its unit."""
        periods = [*PERIODS]
        return (
            self.of == former.of
            and former.groups <= self.groups
            and periods.index(self.per) <= periods.index(former.per)
        )


class Counted(NamedTuple):
    """The times of a series' first and latest amount, and the end of the latest one's period."""

    first_s: float
    last_s: float
    ends_s: int

    def has_ended(self, now: float) -> bool:
        return 0 < self.ends_s <= now


def series_of(rule: Rule, tenant: str, plan: str) -> Series | None:
    """Return the series of a rule's sums, unless it has none that outlasts its conversation."""
    if (total := rule.total) is None or ("conversation" in total.by and total.per == "ever"):
        return None
    return Series(tenant, plan, tuple(sorted(rule.capability)), total.of, total.per, tuple(total.by))


def sum_name(
    tenant: str, plan: str, capabilities: Sequence[str], total: Total | Series, group: Mapping[str, str]
) -> str:
    by = {key: group[key] for key in total.by}
    return digest(tenant, sorted(capabilities), total.of, total.per, by, *filter(None, [plan]))


def replaced_by(
    own: Series, in_force: Collection[Series], counted: Mapping[Series, Counted], now: float
) -> list[Series]:
    """Return the series that `own` has replaced, and that have counted in its present period."""
    ends_s, place = period_end_s(PERIODS[own.per], now), (own.tenant, own.plan)
    gone = [
        series
        for series, times in counted.items()
        if (series.tenant, series.plan) == place
        and series not in in_force
        and not times.has_ended(now)
        and _may_replace(own, series, counted)
    ]
    closest = max((_likeness(own, series) for series in gone), default=None)
    rivals = [series for series in in_force if (series.tenant, series.plan) == place]

    def is_heir(former: Series) -> bool:
        likeness = _likeness(own, former)
        heirs = [rival for rival in rivals if _may_replace(rival, former, counted)]
        if not likeness.has_capability and (_is_named(former, heirs) or _is_named(own, gone)):
            return False
        # A rule whose capabilities all have their own old rules takes no sum from the others.
        heirs = [
            heir for heir in heirs if _likeness(heir, former).has_capability or not _is_named(heir, gone)
        ]
        return (own.of, likeness) == (former.of, closest) or all(
            _likeness(heir, former) <= likeness for heir in heirs
        )

    current = (series for series in gone if period_end_s(PERIODS[own.per], counted[series].last_s) >= ends_s)
    return [*filter(is_heir, current)]


def resumes(own: Series, former: Series, counted: Mapping[Series, Counted]) -> bool:
    """Return whether `own` has counted nothing since `former` has begun."""
    return own not in counted or counted[own].last_s < counted[former].first_s


def _may_replace(heir: Series, former: Series, counted: Mapping[Series, Counted]) -> bool:
    """Two series that have begun with one call were two rules. A run that is under way may still count in `former`."""
    has_amount, has_capability, has_period, _ = _likeness(heir, former)
    if resumes(heir, former, counted) or counted[former].last_s < counted[heir].first_s:
        return has_amount or has_capability or (has_period and COUNT not in (heir.of, former.of))
    return has_amount and has_capability and counted[heir].first_s != counted[former].first_s


class _Likeness(NamedTuple):
    """The parts that two series have in common, with the weightiest first."""

    has_amount: bool
    has_capability: bool
    has_period: bool
    has_groups: bool


def _likeness(first: Series, second: Series) -> _Likeness:
    has_capability = bool(first.names & second.names) or _is_nested(first, second)
    return _Likeness(
        first.of == second.of, has_capability, first.per == second.per, first.groups == second.groups
    )


def _is_named(series: Series, others: Collection[Series]) -> bool:
    """Return whether `others` sum the same amount for each capability of a series."""
    return series.names <= {name for other in others if other.of == series.of for name in other.names}


def _is_nested(first: Series, second: Series) -> bool:
    """Return whether one of two series names all capabilities of the other."""
    return any(
        all(
            any(fnmatchcase(name, pattern) or name.endswith(f".{pattern}") for pattern in wide.capability)
            for name in narrow.capability
        )
        for wide, narrow in ((first, second), (second, first))
    )


def added_up(totals: Mapping[Series, int]) -> int:
    """Add up the totals of replaced series. Of two that have counted the same calls, only the higher one is added."""
    apart: list[Series] = []
    for series in sorted(totals, key=totals.__getitem__, reverse=True):
        if not any(_is_nested(series, other) for other in apart):
            apart.append(series)
    return sum(totals[series] for series in apart)
