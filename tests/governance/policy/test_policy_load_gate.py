"""The engine answers as OPA does, and a bundle passes the load gate first."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any

import pytest
from policies_for_tests import RULES, SHARED_TESTS, bundle, document

from aip.governance.policy import rollout
from aip.governance.policy.bundle import from_files
from aip.governance.policy.decision import UNDEFINED, BundleRejected, PolicyError
from aip.governance.policy.engine import RegoCppEngine, decide
from aip.governance.policy.input_generator import Vocabulary, generate
from aip.governance.policy.load_gate import ChildDied, examine, pass_gate, try_out

INPUTS = 1_000
SHIPPED = rollout.read(rollout.shipped())


def loaded(**changes: str | None) -> RegoCppEngine:
    engine = RegoCppEngine()
    engine.load(bundle(**changes))
    return engine


DECISIONS = {
    "greet by a guest": (document(), True, ()),
    "pay by a guest": (document(capability="pay"), False, ()),
    "greet another tenant": (document(target={"tenant": "b"}), False, ("tenant.foreign",)),
    "poor": (document(budget={"usd": 9}), False, ("budget.small",)),
    "poor and foreign": (
        document(budget={"usd": 9}, target={"tenant": "b"}),
        False,
        ("budget.small", "tenant.foreign"),
    ),
    "nothing known": ({}, False, ()),
}


@pytest.mark.parametrize(("input", "allow", "rules"), DECISIONS.values(), ids=DECISIONS)
def test_the_engine_decides(input: dict[str, Any], allow: bool, rules: tuple[str, ...]) -> None:
    decision = decide(loaded(), input, id="d")
    assert decision.allow == allow
    assert tuple(reason.rule for reason in decision.reasons) == rules
    assert decision.obligations == (({"kind": "record"},) if allow else ())


VALUES = {
    "a rule": ("aip/allow", True),
    "data": ("aip/roles/guest", ["greet"]),
    "data inside": ("aip/roles/clerk", ["greet", "pay"]),
    "no such rule": ("aip/nothing", UNDEFINED),
    "no such package": ("nowhere/at/all", UNDEFINED),
    "a part that would be a query": ('aip/x"] or true', UNDEFINED),
    "the text that means undefined": ("aip/odd", "<undefined>"),
    "an empty set": ("aip/none", []),
    "null": ("aip/null_", None),
}


@pytest.mark.parametrize(("path", "value"), VALUES.values(), ids=VALUES)
def test_a_path_has_a_value_or_none(path: str, value: Any) -> None:
    rules = RULES + '\nodd := "<undefined>"\n\nnone := set()\n\nnull_ := null\n'
    assert loaded(rules=rules).evaluate(path, document()) == value


def test_an_error_of_a_builtin_function_is_an_error() -> None:
    engine = loaded(rules='package aip\n\ndecision := {"allow": true, "x": 1 / input.zero}\n')
    with pytest.raises(PolicyError, match="divide by zero"):
        engine.evaluate("aip/decision", {"zero": 0})
    assert not decide(engine, {"zero": 0}, id="").allow
    assert decide(engine, {"zero": 1}, id="").allow


def test_rules_that_contradict_each_other_deny() -> None:
    rules = (
        'package aip\n\ndecision := {"allow": true} if input.a\n\ndecision := {"allow": false} if input.b\n'
    )
    engine = loaded(rules=rules)
    assert decide(engine, {"a": 1}, id="").allow
    assert not decide(engine, {"a": 1, "b": 1}, id="").allow


def test_an_engine_serves_one_bundle_for_life() -> None:
    engine = loaded()
    with pytest.raises(PolicyError, match="already"):
        engine.load(bundle())


def test_engine_is_thread_safe() -> None:
    engine = loaded()
    barrier = threading.Barrier(4)

    def ask(_: int) -> list[bool]:
        barrier.wait()
        return [decide(engine, document(), id="").allow for _ in range(5)]

    with ThreadPoolExecutor(4) as pool:
        assert all(all(answers) for answers in pool.map(ask, range(4)))


GATE = {
    "no Rego": ({"rules": "package aip\n\nx = = 1\n"}, "cannot parse aip/rules.rego:3: "),
    "an unknown function": (
        {"rules": 'package aip\n\nx if nosuch.function("a")\n'},
        r"aip/rules.rego:3: .*nosuch.function",
    ),
    "an unknown function of ours": ({"rules": "package aip\n\nx if data.aip.absent(1)\n"}, "data.aip.absent"),
    "a misspelt variable": (
        {"rules": "package aip\n\nx if inptu.a\n"},
        "aip/rules.rego:3: `inptu` .* `input`",
    ),
    "a string function under with": (
        {"rules": "package aip\n\nx if { count(input.a) == 1 with input.a as [1] }\n"},
        "aip/rules.rego:3: `count` cannot be called",
    ),
    "two defaults": ({"rules": "package aip\n\ndefault x := 1\n\ndefault x := 2\n"}, "cannot compile"),
    "the clock": ({"rules": "package aip\n\nx := time.now_ns()\n"}, "time.now_ns is not served"),
    "the network": (
        {"rules": 'package aip\n\nx := http.send({"url": "http://x"})\n'},
        "http.send is not served",
    ),
    "chance": ({"rules": 'package aip\n\nx := rand.intn("a", 3)\n'}, "rand.intn is not served"),
    "a failing test": ({"data": '{"guest": []}'}, "test_a_guest_may_greet: is .*UNDEFINED.*not true"),
}


@pytest.mark.parametrize(("changes", "words"), GATE.values(), ids=GATE)
def test_load_gate_rejects_faulty_bundles(changes: dict[str, str], words: str) -> None:
    with pytest.raises(BundleRejected, match=words):
        pass_gate(bundle(**changes), SHIPPED)


def test_the_gate_reports_the_tests_that_hold() -> None:
    results = pass_gate(bundle(), SHIPPED)
    assert [(test.name, test.passed) for test in results] == [
        ("test_a_guest_may_greet", True),
        ("test_a_guest_may_not_pay", True),
    ]


def test_a_test_that_aborts_the_engine_ends_only_a_child() -> None:
    tests = 'package aip_test\n\nbig(x) if x > input.n\n\ntest_it if { big(2) with input as {"n": 1} }\n'
    with pytest.raises(ChildDied) as died:
        try_out(bundle(tests=tests))
    assert "`with`" in died.value.hint


# Faults of rego-cpp that the engine works around -----------------------------------------------------------------------

SHOP = """package shop

large contains name if {
	some name, usd in input.orders
	usd > data.limits.usd
}

summary := {"count": count(large)}

default allow := false

allow if count(large) == 0
"""
HOLDING = {
    "a rule of the same package": 'not allow with input as {"orders": {"a": 20}}',
    "a full path": 'data.shop.large == {"a"} with input as {"orders": {"a": 20}}',
    "a path in brackets": 'data["shop"]["large"]["a"] with input as {"orders": {"a": 20}}',
    "a field of a rule": "summary.count == 1 with input as order",
    "a part of the input": 'large == {"a"} with input.orders as {"a": 20}',
    "data": "allow with input as order with data.limits.usd as 30",
    "several lines": 'count(\nlarge\n) == 1 with input as {\n"orders": {"a": 20}}',
    "two values": "not allow with input as order\nallow with input as {}\nallow",
    "a variable that hides a rule": "large := 7\nlarge == 7 with input as order",
    "a string like a keyword": '"with" != large with input as order',
    "nested objects": 'object.union({"a": {"b": {"c": 1}}}, {"a": {"b": {"d": 2}}}) == {"a": {"b": {"c": 1, "d": 2}}}',
    "a merged input": 'count(large) == 2 with input as object.union(order, {"orders": {"b": 30}})',
}


@pytest.mark.parametrize("body", HOLDING.values(), ids=HOLDING)
def test_tests_run_as_they_do_in_opa(body: str) -> None:
    tests = f'package shop\n\norder := {{"orders": {{"a": 20}}}}\n\ntest_it if {{\n{body}\n}}\n'
    tests += "\ntest_false if { allow with input as order }\n"
    files = {"shop.rego": SHOP, "shop_test.rego": tests, "data.json": '{"limits": {"usd": 10}}'}
    trial = examine(from_files({name: text.encode() for name, text in files.items()}))
    assert [(test.name, test.passed) for test in trial.tests] == [("test_false", False), ("test_it", True)]


@pytest.mark.parametrize("name", ["zoë", "日本", "😀", 'a"b', "a\\b", "a\nb", "a/b", "a\x7f", "\u2028"])
def test_a_name_is_the_same_in_the_input_the_data_and_the_rules(name: str) -> None:
    rules = (
        f"package aip\n\nsame := [input.name == {json.dumps(name)}, data.aip.roles[input.name], input.name]\n"
    )
    engine = loaded(rules=rules, data=json.dumps({name: 1}))
    assert engine.evaluate("aip/same", {"name": name}) == [True, 1, name]


@pytest.mark.parametrize("text", ["", "zoë😀", 'a"b', "a\\nb", "a\nb", "\\u0001\x01"])
def test_count_finds_each_character_once(text: str) -> None:
    engine = loaded(rules="package aip\n\nsizes := [count(input.text), count([input.text])]\n")
    assert engine.evaluate("aip/sizes", {"text": text}) == [len(text), 1]


# Each call has its value for "banana", and a string for which rego-cpp's own function is wrong.
GUARDED = {
    "substring(input.s, 1, 2)": ("an", 'a"b'),
    'indexof(input.s, "n")': (2, "a\nb"),
    'contains(input.s, "n")': (True, "a\nb"),
    'endswith(input.s, "n")': (False, "a\n"),
    'strings.any_suffix_match([input.s], "n")': (False, "a\n"),
    'split(input.s, "n")': (["ba", "a", "a"], "a\nb"),
    'trim(input.s, "ab")': ("nan", "a\\b"),
    "upper(input.s)": ("BANANA", "zoë"),
    "regex.match(`\\s`, input.s)": (False, "a\nb"),
    'glob.match("a?", [], input.s)': (False, "aë"),
    "base64.encode(input.s)": ("YmFuYW5h", 'a"b'),
}


@pytest.mark.parametrize("call", GUARDED)
def test_a_string_function_is_right_or_denies(call: str) -> None:
    value, text = GUARDED[call]
    rules = (
        f'package aip\n\nvalue := {call}\n\ndeny if value == 0\n\ndecision := {{"allow": true}} if not deny\n'
    )
    engine = loaded(rules=rules)
    assert engine.evaluate("aip/value", {"s": "banana"}) == value
    assert decide(engine, {"s": "banana"}, id="").allow
    decision = decide(engine, {"s": text}, id="")
    assert not decision.allow
    assert (
        f"evaluated: rego-cpp cannot apply {call.partition('(')[0]} to a string" in decision.reasons[0].text
    )


def test_a_function_of_the_policy_is_not_replaced() -> None:
    rules = 'package aip\n\nsplit(a, _) := a\n\nall contains split(input.s, "n")\n'
    assert loaded(rules=rules).evaluate("aip/all", {"s": "a\nb"}) == ["a\nb"]


# Generated inputs ------------------------------------------------------------------------------------------------------

BUNDLE = bundle(tests=SHARED_TESTS)


def test_inputs_fall_on_both_sides_of_the_rules_and_repeat_with_their_seed() -> None:
    engine = loaded()
    documents = list(islice(generate(BUNDLE, 7), INPUTS))
    assert documents == list(islice(generate(BUNDLE, 7), INPUTS))
    assert documents != list(islice(generate(BUNDLE, 8), INPUTS))
    rules = set()
    for generated in documents:
        try:
            value = engine.evaluate("aip/decision", generated)
        except PolicyError:
            continue
        assert value is not UNDEFINED
        rules |= {reason["rule"] for reason in value["reasons"]} | ({"allowed"} if value["allow"] else set())
    assert rules == {"allowed", "budget.small", "tenant.foreign"}


def test_values_come_from_the_sources_and_the_data() -> None:
    pool = Vocabulary.of(BUNDLE)
    assert {"clerk", "pay", "budget.small"} <= set(pool.texts)
    assert {9, 10, 11} <= set(pool.numbers)
    assert ("budget", "usd") in pool.paths
