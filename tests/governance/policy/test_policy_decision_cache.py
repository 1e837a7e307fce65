"""A decision is used again only for equal facts, and the fields that rules read are never understated."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st
from policies_for_tests import RULES, bundle

from aip.governance.policy import decision_cache as caches, rollout
from aip.governance.policy.bundle import Bundle, from_files
from aip.governance.policy.decision import Decision
from aip.governance.policy.decision_cache import EQUALS, FROM, DecisionCache, input_fields_read
from aip.governance.policy.enforcement import ActivePolicy
from aip.governance.policy.engine import RegoCppEngine, decide
from aip.governance.policy.input import CHANGING, Input, Kill, Principal, Session, Subject, Target

CALM_RULES = RULES.replace("input.budget.usd", "input.subject.depth")
CALM = bundle(rules=CALM_RULES, tests=None)


def message(**changes: Any) -> Input:
    whole: dict[str, Any] = {
        "kind": "call",
        "capability": "greet",
        "subject": Subject(address="a/1", type="a", tenant="t", depth=10),
        "target": Target(address="b/1", type="b", tenant="t"),
        "principal": Principal(id="user:ada", roles=("guest",)),
    }
    return Input(**(whole | changes))


READS = {
    "input.capability == 1": {("capability",)},
    "input.subject.type == 1": {("subject", "type")},
    "input.subject == 1": {
        ("subject", name) for name in ("address", "type", "names", "tenant", "depth", "children")
    },
    'input["kill"].level == 1': {("kill", "level")},
    "input.labels[0] == 1": {("labels",)},
    "input[x] == 1": set(input_fields_read(bundle(rules="package aip\n\nx := input\n", tests=None))),
    'input.run != ""': {("run", EQUALS, "")},
    'data.x < input.run == "a"': {("run",)},
    'input.run == "a" in data.x': {("run",)},
    'input.run > "a"': {("run",)},
    "data.x == 1": set(),
}


@pytest.mark.parametrize(("condition", "expected"), READS.items(), ids=READS)
def test_input_fields_read_are_never_understated(condition: str, expected: set[tuple[str, ...]]) -> None:
    assert input_fields_read(bundle(rules=f"package aip\n\nx if {condition}\n", tests=None)) == expected


def test_a_rule_that_mentions_the_whole_input_reads_all_of_it() -> None:
    everything = input_fields_read(bundle(rules="package aip\n\nx if f(input)\n\nf(_) := true\n", tests=None))
    assert set(CHANGING) <= everything
    assert ("principal", "attributes") in everything


def test_a_fact_that_no_rule_reads_is_not_in_the_key() -> None:
    cache = DecisionCache(CALM)
    assert cache.key(message()) == cache.key(message(run="r-9", budget={"usd": 3.0}, now_s=5.0))
    assert cache.key(message()) != cache.key(message(capability="pay"))


def test_runs_share_decisions_unless_a_rule_names_one() -> None:
    rules = 'package aip\n\nx if input.run != ""\n\ny if input.run == "[]"\n'
    cache = DecisionCache(bundle(rules=rules, tests=None))
    none, named, one, other = (cache.key(message(run=run)) for run in ("", "[]", "r-1", "r-2"))
    assert one == other
    assert len({none, named, one}) == 3


AWAY_FROM_REST = {
    "kill": {"kill": Kill(level="pause")},
    "session": {"session": Session(labels=("secret",))},
    "children": {"subject": Subject(children=1)},
    "time": {"now_s": 1.0},
}


@pytest.mark.parametrize("changes", AWAY_FROM_REST.values(), ids=AWAY_FROM_REST)
def test_changing_fact_is_cached_only_at_its_default(changes: dict[str, Any]) -> None:
    cache = DecisionCache(bundle(rules="package aip\n\nx := input\n", tests=None))
    assert cache.key(message()) is not None
    assert cache.key(message(**changes)) is None


def test_every_changing_fact_is_an_input_field_with_its_default() -> None:
    plain = msgspec.to_builtins(message(subject=Subject()))
    for path, rest in CHANGING.items():
        value: Any = plain
        for part in path:
            value = value[part]
        assert value == rest


class Counting(RegoCppEngine):
    asked = 0

    def evaluate(self, path: str, input: Any) -> Any:
        self.asked += 1
        return super().evaluate(path, input)


def serving(served: Bundle) -> tuple[ActivePolicy, Counting]:
    engine, place = Counting(), ActivePolicy()
    engine.load(served)
    place.activate(engine)
    return place, engine


def test_the_same_question_is_answered_once_under_its_own_id() -> None:
    place, engine = serving(CALM)
    first, again = place.decide(message(), id="m-1"), place.decide(message(), id="m-2")
    assert engine.asked == 1
    assert (first.id, again.id) == ("m-1", "m-2")
    assert msgspec.structs.replace(again, id="m-1") == first


def test_a_question_with_a_changing_fact_is_asked_every_time() -> None:
    place, engine = serving(bundle(rules=RULES.replace("input.budget.usd", "input.now_s"), tests=None))
    for _ in range(3):
        assert not place.decide(message(now_s=0.5), id="").allow
    assert engine.asked == 3


def test_rounded_fact_is_part_of_the_cache_key() -> None:
    place, engine = serving(bundle(tests=None))
    told = [place.decide(message(budget={"usd": left}), id="").allow for left in (5.0, 20.0, 5.0, 20.0)]
    assert (told, engine.asked) == ([False, True, False, True], 2)
    place, engine = serving(bundle(rules=RULES.replace("input.budget.usd", "input.reputation"), tests=None))
    for reputation in (0.5, 0.95, 0.5, 0.95):
        place.decide(message(reputation=reputation), id="")
    assert engine.asked == 2


@given(
    st.lists(
        st.tuples(st.sampled_from(["greet", "pay"]), st.sampled_from(["t", "u"]), st.integers(8, 12)),
        max_size=20,
    )
)
def test_a_cached_decision_is_the_one_that_would_be_made(asked: list[tuple[str, str, int]]) -> None:
    place, engine = serving(CALM)
    for capability, tenant, depth in asked:
        one = message(
            capability=capability,
            target=Target(address="b/1", type="b", tenant=tenant),
            subject=Subject(address="a/1", type="a", tenant="t", depth=depth),
        )
        assert place.decide(one, id="m") == decide(engine, one, id="m")


def test_a_failure_is_not_kept() -> None:
    place, engine = serving(
        bundle(rules='package aip\n\ndecision := {"allow": 1 / count(input.labels) == 1}\n', tests=None)
    )
    assert not place.decide(message(), id="").allow
    assert not place.decide(message(), id="").allow
    assert engine.asked == 2


def test_another_revision_starts_with_an_empty_cache() -> None:
    place, _ = serving(CALM)
    assert place.decide(message(), id="").allow
    closed = RegoCppEngine()
    closed.load(bundle(data="{}", manifest='{"revision": "r2"}', rules=CALM_RULES, tests=None))
    place.activate(closed)
    after = place.decide(message(), id="")
    assert (after.allow, after.revision) == (False, "r2")


def test_request_is_denied_without_an_active_policy() -> None:
    assert not ActivePolicy().decide(message(), id="").allow


def test_a_full_cache_forgets_its_oldest_half(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caches, "ENTRIES_MAX", 10)
    cache = DecisionCache(CALM)
    for number in range(11):
        cache.put(b"%d" % number, Decision(True))
    assert cache.get(b"0") is None
    assert cache.get(b"4") is None
    assert cache.get(b"5") is not None
    assert cache.get(b"10") is not None


# Fields that rules read ------------------------------------------------------------------------------------------------

WHOLE = {"address", "type", "names", "tenant", "outside", "foreign"}

PASSED = {
    "to a function": ("x if f(input.target)\n\nf(one) if one.type == 1", {"type"}),
    "to one that passes it on": (
        "x if f(1, input.target)\n\nf(_, one) if g(one)\n\ng(two) := two.tenant",
        {"tenant"},
    ),
    "to every definition": (
        "f(one) if one.type == 1\n\nx := f(input.target)\n\nf(two) := two.names if { true } f(three) := three.tenant",
        {"type", "names", "tenant"},
    ),
    "to what follows `else`": (
        "x if f(input.target)\n\nf(one) if one.type == 1\n\nelse if one.outside",
        {"type", "outside"},
    ),
    "by path": ("x if data.aip.f(input.target)\n\nf(one) if one.type == 1", {"type"}),
    "with a space before the bracket": ("x if f (input.target)\n\nf (one) if one.type == 1", {"type"}),
    "to a function with a dot in its name": ("x if g.f(input.target)\n\ng.f(one) if one.type == 1", {"type"}),
    "and not used": ("x if f(input.target)\n\nf(one) if true", set()),
    "with another function's parameter of that name": (
        "x if f(input.target)\n\nf(one) if one.type == 1\n\ng(one) if one.address == 1",
        {"type"},
    ),
    "to a variable": ("x if {\n\tone := input.target\n\tone.type == 1\n}", {"type"}),
    "to a variable that is passed": (
        "x if { one := input.target; f(one) }\n\nf(two) if two.type == 1",
        {"type"},
    ),
    # Overstated:
    "to a default alone": ("x := f(input.target)\n\ndefault f(_) := 1", WHOLE),
    "to a built-in function": ("x := count(input.target)", WHOLE),
    "to a pattern": ('x if f(input.target)\n\nf({"type": one}) if one == 1', WHOLE),
    "to a constant": ("x if f(input.target)\n\nf(null) if true", WHOLE),
    "to be compared": ("x if f(input.target, 1)\n\nf(one, one) if true", WHOLE),
    "inside of a term": ("x if f([input.target])\n\nf(one) if one[0].type == 1", WHOLE),
    "and returned": ("x := f(input.target).type\n\nf(one) := one", WHOLE),
    "to a variable as part of a term": ("x if { one := input.target\n == 1; one }", WHOLE),
    "to the value of a rule": ("one := input.target\n\nx if one.type == 1", WHOLE),
    "where functions are replaced": (
        "x if { f(input.target) with f as g }\n\nf(one) if one.type == 1\n\ng(one) if one.address == 1",
        WHOLE,
    ),
}


@pytest.mark.parametrize(("rules", "expected"), PASSED.values(), ids=PASSED)
def test_an_argument_is_followed_to_the_fields_that_are_used(rules: str, expected: set[str]) -> None:
    read = input_fields_read(bundle(rules=f"package aip\n\n{rules}\n", tests=None))
    assert read == {("target", name) for name in expected}


SELECTED = ("principal", "id", FROM, "aip", "roles")


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ("x if data.aip.roles[input.principal.id].y", {SELECTED}),
        ("import data.aip.roles\n\nx := roles[input.principal.id]", {SELECTED}),
        ("x := data.aip.roles[input.principal.id][input.capability]", {SELECTED, ("capability",)}),
        # Also read otherwise, or no table that can be told from the text:
        ("x if data.aip.roles[input.principal.id] == input.principal.id", {SELECTED, SELECTED[:2]}),
        ("x if { some name; data.aip[name][input.principal.id] }", {SELECTED[:2]}),
        ("x if { roles := data.aip.roles; roles[input.principal.id] }", {SELECTED[:2]}),
        ("x if [1][input.principal.id]", {SELECTED[:2]}),
        (
            "x if data.aip.made[input.principal.id]\n\nmade[one] if some one in input.labels",
            {SELECTED[:2], ("labels",)},
        ),
    ],
)
def test_field_used_only_as_a_data_key_is_reported_with_its_table(rules: str, expected: set[Any]) -> None:
    assert input_fields_read(bundle(rules=f"package aip\n\n{rules}\n", tests=None)) == expected


def test_an_argument_is_followed_into_another_module() -> None:
    found = input_fields_read(
        from_files(
            {
                ".manifest": b'{"revision": "r1", "roots": ["aip"]}',
                "aip/rules.rego": b"package aip\n\nimport data.aip.lib as l\n\ndecision := l.f(input.subject)\n",
                "aip/lib.rego": b"package aip.lib\n\nf(one) := one.depth\n",
            }
        )
    )
    assert found == {("subject", "depth")}


def test_the_shipped_rules_do_not_depend_on_which_agent_of_a_type_is_meant() -> None:
    read = input_fields_read(rollout.read(rollout.shipped()))
    assert read.isdisjoint({("subject", "address"), ("target", "address"), ("now_s",), ("tags",)})


# Anything at all ------------------------------------------------------------------------------------------------------

LEAVES = ("type", "address", "tenant")
FUNCTIONS = 4
TESTS = (
    *(f'{{}}.{leaf} == "x"' for leaf in LEAVES),
    'object.get({}, "type", 1) == "x"',
    'local := {}; local.tenant == "x"',
    'some name; {}[name] == "y"',
    'count([part | some part in {}; part == "x"]) == 2',
)
HEADS = ("f{}(one, two)", "f{}(two, one)", "f{}(one, one)", 'f{}(one, {{"type": _}})', "f{}(one, _)")


@st.composite
def modules(draw: Any) -> str:
    """Functions of two parties, which test one of them or pass them on to the functions behind."""
    rules = []
    for number in range(FUNCTIONS):
        for _ in range(draw(st.integers(1, 2))):
            head = draw(st.sampled_from(HEADS)).format(number)
            party = st.sampled_from([name for name in ("one", "two") if name in head] * 2 + ["input.target"])
            body = draw(st.sampled_from(TESTS)).format(draw(party))
            if number + 1 < FUNCTIONS and draw(st.booleans()):
                callee = draw(st.integers(number + 1, FUNCTIONS - 1))
                body = f"f{callee}({draw(party)}, {draw(party)})"
            rules.append(f"{head} if {{ {body} }}")
    space = draw(st.sampled_from([" ", "\n"]))
    asked = "default decision := false\n\ndecision if f0(input.target, input.subject)"
    return f"package aip\n\n{asked}\n\n{space.join(draw(st.permutations(rules)))}\n"


@given(modules(), st.sampled_from("xy"), st.sampled_from("xy"))
def test_fields_that_are_not_read_change_no_decision(text: str, target: str, subject: str) -> None:
    served = bundle(rules=text, tests=None)
    read = input_fields_read(served)
    engine = RegoCppEngine()
    engine.load(bundle(rules=text.replace("} f", "}\nf"), tests=None))  # rego-cpp needs a line for each rule.
    values = {"target": target, "subject": subject}
    first = {party: dict.fromkeys(LEAVES, value) for party, value in values.items()}
    for party, leaf in ((party, leaf) for party in values for leaf in LEAVES if (party, leaf) not in read):
        other = {**first, party: {**first[party], leaf: "y" if values[party] == "x" else "x"}}
        assert decided(engine, other) == decided(engine, first), (party, leaf)


def decided(engine: RegoCppEngine, document: Any) -> Any:
    try:
        return engine.evaluate("aip/decision", document)
    except Exception as error:
        return str(error)
