"""An edited rule takes over the sums of the rules that it may have replaced, and those of no other."""

import itertools
import random

import pytest

from aip.governance.policy.rule_memory import Query, Reserve, RuleMemory, Sum
from aip.governance.policy.rule_series import PERIODS, Series, sum_name

DAY_S = 86_400


def rule(*capability: str, of: str = "args.usd", per: str = "ever", by: str = "args.who") -> Series:
    return Series("", "bar", tuple(sorted(capability)), of, per, (by,))


class Bar:
    def __init__(self) -> None:
        self.memory, self.times, self.rules = RuleMemory(), itertools.count(1), ()

    def deploy(self, *rules: Series) -> Bar:
        self.rules = rules
        return self

    def call(self, capability: str, usd: int, who: str = "ada") -> list[int]:
        """Return the total of each rule that names the capability."""
        now, sums, groups = next(self.times), [], {}
        for series in self.rules:
            if any(capability == name or capability.endswith(f".{name}") for name in series.capability):
                group = {"project": ""} | dict.fromkeys(series.groups, who)
                groups[key := sum_name("", "bar", series.capability, series, group)] = group
                sums.append(Sum(key, 1 if series.of == "1" else usd, PERIODS[series.per], "", series))
        query = Query("", "", str(now), False, tuple(sums), (), (), False, frozenset(self.rules), groups)
        recalled = self.memory.recall(query, now)
        totals = self.memory.change(Reserve(str(now), "1", False, recalled.sums, recalled.totals, {}), now)
        assert totals == recalled.totals
        return [*totals.values()]


TIP, BONUS, COUNT = rule("tip"), rule("bonus"), rule("tip", of="1")


@pytest.mark.parametrize(
    ("before", "after", "totals"),
    [
        ([TIP, BONUS], [rule("tip", "bonus")], [51]),
        ([TIP, BONUS], [rule("t.tip"), rule("t.bonus")], [21]),
        ([TIP, BONUS], [TIP], [21]),
        ([TIP, COUNT], [rule("t.tip"), rule("t.tip", of="1")], [21, 2]),
        ([TIP, COUNT], [COUNT], [2]),
        ([BONUS, COUNT], [COUNT], [2]),
        ([BONUS], [COUNT], [1]),
        ([BONUS], [rule("tip", of="args.amount")], [31]),
        ([TIP], [rule("tip", by="project")], [26]),
        ([TIP], [TIP, rule("t.tip")], [21, 1]),
        ([TIP, BONUS], [rule("t.tip")], [21]),
        ([BONUS], [TIP, rule("t.bonus")], [1]),
        ([rule("gift", "bonus")], [TIP, rule("t.bonus")], [31]),
        ([rule("t.tip"), BONUS], [rule("tip", "gift")], [51]),
    ],
    ids=[
        *("merged", "two respelled", "another removed", "a sum and a count respelled", "the sum removed"),
        *("an unrelated sum removed", "an unrelated count added", "capability and amount renamed"),
        *(
            "groups merged",
            "the old rule kept",
            "one respelled and one removed",
            "one respelled and one added",
        ),
        *("split and renamed", "merged and renamed"),
    ],
)
def test_the_totals_of_a_tip_after_an_edit(before, after, totals):
    bar = Bar().deploy(*before)
    for call in ("t.tip", 20), ("t.bonus", 30), ("t.tip", 5, "bob"):
        bar.call(*call)
    assert bar.deploy(*after).call("t.tip", 1) == totals


@pytest.mark.parametrize("seed", range(40))
def test_rules_that_are_respelled_together_keep_their_own_sums(seed):
    rng, bar = random.Random(seed), Bar()
    spent = dict.fromkeys(("tip", "bonus", "gift", "loan"), 0)
    for _ in range(6):
        bar.deploy(*(rule(rng.choice(("", "t.")) + name) for name in spent))
        for name in rng.sample([*spent], rng.randint(0, 3)):
            spent[name] += (usd := rng.randint(1, 99))
            assert bar.call(f"t.{name}", usd) == [spent[name]]


def test_a_rule_that_returns_from_another_capability_has_all_groups_amounts():
    bar = Bar()
    bar.deploy(TIP).call("tip", 20)
    bar.deploy(BONUS).call("bonus", 20)
    assert [bar.deploy(TIP).call("tip", 1, "bob"), bar.call("tip", 1)] == [[1], [41]]


def test_a_daily_rule_takes_over_a_longer_sum_only_on_the_day_of_its_last_amount():
    bar = Bar()
    bar.deploy(TIP).call("tip", 20)
    assert bar.deploy(rule("tip", per="day")).call("tip", 1) == [21]
    bar.times = itertools.count(DAY_S + 1)
    assert bar.call("tip", 1) == [1]
