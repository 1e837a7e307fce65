"""An edit of a rule frees no amount that its sum has counted."""

import json
from unittest.mock import patch

import pytest

import aip
from aip.governance.policy.rule_memory import RuleMemory
from aip.storage import stores
from aip.storage.settings import Home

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
        (rule("tip", of="args.usd + 0"), "tip"),
        (rule("tip", by=["args.who + ''"]), "tip"),
    ],
    ids=["respelled", "widened", "renamed", "another period", "another amount", "another group"],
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


def test_a_call_asks_the_memory_once_while_a_removed_rule_has_sums(tmp_path):
    assert allowed(tmp_path, [rule("tip")], ("tip", "ada", 40)) == [True]
    with patch.object(RuleMemory, "recall", autospec=True, side_effect=RuleMemory.recall) as recall:
        assert allowed(tmp_path, [rule("teller.tip")], ("tip", "ada", 10), ("tip", "ada", 1)) == [True, False]
    assert recall.call_count == 2


def test_a_rule_that_is_edited_with_the_upgrade_of_its_format_keeps_its_sums(tmp_path):
    with patch("aip.actors.guard.recall.series_of", return_value=None):  # Version 1 has sums, and no series.
        assert allowed(tmp_path, [rule("tip")], ("tip", "ada", 40)) == [True]
    recorded = json.loads((path := stores.FORMATS.at(Home(tmp_path))).read_text())
    recorded["stores"][stores.RULE_MEMORY.name] = 1
    path.write_text(json.dumps(recorded))
    assert allowed(tmp_path, [rule("teller.tip")], ("tip", "ada", 11), ("tip", "ada", 10)) == [False, True]
