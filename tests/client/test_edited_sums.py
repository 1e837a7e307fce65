"""An edit of a rule frees no amount that its sum has counted."""

import pytest

import aip

TOTAL = {"of": "args.usd", "by": ["args.who"], "per": "ever"}


class Teller(aip.Agent):
    @aip.capability(effect=True)
    def tip(self, who: str, usd: int) -> None: ...

    @aip.capability(effect=True)
    def bonus(self, who: str, usd: int) -> None: ...


def rule(capability, **total):
    return {"capability": capability, "total": TOTAL | total, "when": "total > 50", "then": "deny"}


def allowed(home, rules, *calls):
    plan = {"apiVersion": "aip/v3", "metadata": {"name": "bar"}, "agents": {"teller": Teller}}
    outcomes = []
    with aip.embed(plan | {"rules": {"rules": rules}}, home=home) as platform:
        for capability, who, usd in calls:
            try:
                platform.call("bar.teller/a", capability, {"who": who, "usd": usd})
                outcomes.append(True)
            except aip.errors.Denied:
                outcomes.append(False)
    return outcomes


@pytest.mark.parametrize(
    ("edited", "capability"),
    [
        (rule("teller.tip"), "tip"),
        (rule(["tip", "bonus"]), "bonus"),
        (rule("bonus"), "bonus"),
        (rule("tip", per="month"), "tip"),
    ],
    ids=["respelled", "widened", "renamed", "another period"],
)
def test_an_edited_rule_begins_with_the_sums_of_the_one_that_it_replaces(tmp_path, edited, capability):
    assert allowed(tmp_path, [rule("tip")], ("tip", "ada", 40), ("tip", "bob", 45)) == [True, True]
    calls = [(capability, *call) for call in (("eve", 50), ("ada", 11), ("ada", 10), ("ada", 1), ("bob", 6))]
    assert allowed(tmp_path, [edited], *calls) == [True, False, True, False, False]


def test_a_rule_takes_nothing_from_one_that_is_still_there(tmp_path):
    assert allowed(tmp_path, [rule("tip"), rule("bonus")], ("tip", "ada", 50), ("bonus", "ada", 50)) == [
        True,
        True,
    ]


def test_a_rule_that_returns_to_its_spelling_keeps_what_was_counted_meanwhile(tmp_path):
    for capability in "tip", "teller.tip":
        assert allowed(tmp_path, [rule(capability)], ("tip", "ada", 20)) == [True]
    assert allowed(tmp_path, [rule("tip")], ("tip", "ada", 11), ("tip", "ada", 10)) == [False, True]
