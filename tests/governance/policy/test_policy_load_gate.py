"""Both engines give the same answers, a bundle passes the load gate first, and the fast engine needs a certificate."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any

import pytest
from policies_for_tests import RULES, SHARED_TESTS, bundle, document

from aip.governance.policy import load_gate
from aip.governance.policy.bundle import Bundle
from aip.governance.policy.decision import UNDEFINED, BundleRejected, PolicyError
from aip.governance.policy.engine import LocalEngine, RegoCppEngine, decide
from aip.governance.policy.input_generator import Vocabulary, generate
from aip.governance.policy.load_gate import (
    INPUTS,
    Certificate,
    Prepared,
    TestResult,
    Trial,
    certify,
    examine,
    pass_gate,
    prepare,
    try_out,
)

ENGINES = {"regorus": RegoCppEngine, "rego-cpp": RegoCppEngine}


@pytest.fixture(params=ENGINES.values(), ids=ENGINES)
def make(request: pytest.FixtureRequest) -> Any:
    return request.param


def loaded(make: Any, **changes: str | None) -> LocalEngine:
    engine: LocalEngine = make()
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
def test_both_engines_decide(make: Any, input: dict[str, Any], allow: bool, rules: tuple[str, ...]) -> None:
    decision = decide(loaded(make), input, id="d")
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
def test_a_path_has_a_value_or_none(make: Any, path: str, value: Any) -> None:
    rules = RULES + '\nodd := "<undefined>"\n\nnone := set()\n\nnull_ := null\n'
    assert loaded(make, rules=rules).evaluate(path, document()) == value


def test_an_error_of_a_builtin_function_is_an_error(make: Any) -> None:
    engine = loaded(make, rules='package aip\n\ndecision := {"allow": true, "x": 1 / input.zero}\n')
    with pytest.raises(PolicyError):
        engine.evaluate("aip/decision", {"zero": 0})
    assert not decide(engine, {"zero": 0}, id="").allow
    assert decide(engine, {"zero": 1}, id="").allow


def test_rules_that_contradict_each_other_deny(make: Any) -> None:
    rules = (
        'package aip\n\ndecision := {"allow": true} if input.a\n\ndecision := {"allow": false} if input.b\n'
    )
    engine = loaded(make, rules=rules)
    assert decide(engine, {"a": 1}, id="").allow
    assert not decide(engine, {"a": 1, "b": 1}, id="").allow


def test_an_engine_serves_one_bundle_for_life(make: Any) -> None:
    engine = loaded(make)
    with pytest.raises(PolicyError, match="already"):
        engine.load(bundle())


def test_engine_is_thread_safe(make: Any) -> None:
    engine = loaded(make)
    barrier = threading.Barrier(4)

    def ask(_: int) -> list[bool]:
        barrier.wait()
        return [decide(engine, document(), id="").allow for _ in range(5)]

    with ThreadPoolExecutor(4) as pool:
        assert all(all(answers) for answers in pool.map(ask, range(4)))


GATE = {
    "no Rego": ({"rules": "package aip\n\nx = = 1\n"}, "cannot parse|rego"),
    "an unknown function": (
        {"rules": 'package aip\n\nx if nosuch.function("a")\n'},
        r"aip/rules.rego:3: .*nosuch.function",
    ),
    "an unknown function of ours": ({"rules": "package aip\n\nx if data.aip.absent(1)\n"}, "data.aip.absent"),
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
        pass_gate(bundle(**changes), lambda: RegoCppEngine(tests=True))


@pytest.mark.parametrize("what", ["no Rego", "an unknown function", "the clock", "a failing test"])
def test_reference_engine_gate_runs_in_a_child_process(what: str) -> None:
    """Some of these end its process: there is no asking it in ours."""
    changes, _ = GATE[what]
    with pytest.raises(BundleRejected, match="the reference engine"):
        try_out(bundle(**{"tests": SHARED_TESTS, **changes}), 1, 1)


def test_the_gate_reports_the_tests_that_hold() -> None:
    results = pass_gate(bundle(), lambda: RegoCppEngine(tests=True))
    assert [(test.name, test.passed) for test in results] == [
        ("test_a_guest_may_greet", True),
        ("test_a_guest_may_not_pay", True),
    ]


SHARED = bundle(tests=SHARED_TESTS)


@pytest.fixture(scope="module")
def prepared() -> Prepared:
    return prepare(SHARED, try_out=examine)


def test_fast_engine_serves_a_bundle_on_which_both_engines_agree(prepared: Prepared) -> None:
    assert prepared.engine.name.startswith("regorus")
    assert prepared.certificate is not None
    assert (prepared.certificate.tests, prepared.certificate.unshared) == (1, 0)
    assert 0 < prepared.certificate.allowed < prepared.certificate.decided


def test_a_certificate_that_covers_the_bundle_is_not_made_again(prepared: Prepared) -> None:
    certificate = prepared.certificate

    def never(*_: object) -> Trial:
        raise AssertionError("compared again")

    assert prepare(SHARED, certificate, try_out=never).engine.name.startswith("regorus")
    with pytest.raises(AssertionError):
        prepare(bundle(tests=SHARED_TESTS + "\n"), certificate, try_out=never)


def test_previously_active_bundle_is_retested_only_if_its_certificate_differs(
    prepared: Prepared, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rollback costs each process one load and one decision."""
    certificate = prepared.certificate
    gated: list[Bundle] = []

    def gate(found: Bundle, *rest: Any, **more: Any) -> tuple[TestResult, ...]:
        gated.append(found)
        return pass_gate(found, *rest, **more)

    monkeypatch.setattr(load_gate, "pass_gate", gate)
    served = prepare(SHARED, certificate, passed=True)
    assert (served.engine.bundle, served.certificate, gated) == (SHARED, certificate, [])
    other = bundle(tests=SHARED_TESTS + "\n")
    prepare(other, certificate, passed=True, try_out=lambda *_: Trial())
    assert gated == [other]


def test_reference_engine_serves_a_bundle_with_too_few_comparisons() -> None:
    prepared = prepare(SHARED, inputs=10, try_out=examine)
    assert prepared.engine.name.startswith("rego-cpp")
    assert "too few" in prepared.why


def test_reference_engine_serves_builtins_that_the_fast_engine_lacks() -> None:
    rules = RULES + '\ntoken := io.jwt.decode("a.b.c")\n'
    prepared = prepare(bundle(rules=rules, tests=SHARED_TESTS), try_out=examine)
    assert prepared.engine.name.startswith("rego-cpp")
    assert "io.jwt.decode" in prepared.why


def test_bundle_that_both_engines_reject_reports_both_reasons() -> None:
    with pytest.raises(BundleRejected) as rejected:
        prepare(bundle(rules="package aip\n\nx if nosuch.function(1)\n", tests=SHARED_TESTS))
    assert [
        engine for engine in ("regorus", "rego-cpp") if engine in str(rejected.value.details["problems"])
    ] == [
        "regorus",
        "rego-cpp",
    ]


def test_tests_that_end_the_reference_engines_process_end_a_child() -> None:
    """The reference engine is compared again without those tests, on their base message and on generated inputs."""
    trial = try_out(bundle(), 100, 1)
    assert trial.unshared == 2
    assert trial.certificate is not None
    assert trial.certificate.unshared == 2
    assert trial.certificate.decided > 80
    assert not trial.certificate.differences


# Certificates ----------------------------------------------------------------------------------------------------------

BUNDLE = bundle(tests=SHARED_TESTS)


class Otherwise:
    """Regorus, but for one turn of its decisions."""

    name = "otherwise 1"

    def __init__(self, turn: Any = None) -> None:
        self._engine = RegoCppEngine(tests=True)
        self._turn = turn
        self._engine.load(BUNDLE)

    @property
    def bundle(self) -> Bundle | None:
        return self._engine.bundle

    def load(self, bundle: Bundle) -> None:
        raise AssertionError("loaded already")

    def lacks(self, names: set[str]) -> set[str]:
        return self._engine.lacks(names)

    def evaluate(self, path: str, input: Any) -> Any:
        value = self._engine.evaluate(path, input)
        return self._turn(value, input) if self._turn and path == "aip/decision" else value


def allow_the_foreign(value: dict[str, Any], _: Any) -> Any:
    return {**value, "allow": value["allow"] or bool(value["reasons"])}


def drop_obligations(value: dict[str, Any], _: Any) -> Any:
    return {**value, "obligations": []}


def drop_reasons(value: dict[str, Any], _: Any) -> Any:
    return {**value, "reasons": []}


def never_undefined(_: Any, __: Any) -> Any:
    raise PolicyError("fails")


def test_engines_that_decide_alike_are_certified_for_that_bundle_only() -> None:
    certificate = certify(BUNDLE, Otherwise(), Otherwise())
    assert certificate.differences == ()
    assert certificate.covers(BUNDLE, "otherwise 1", "otherwise 1")
    assert not certificate.covers(bundle(), "otherwise 1", "otherwise 1")
    assert not certificate.covers(BUNDLE, "otherwise 2", "otherwise 1")
    assert not certificate.covers(BUNDLE, "otherwise 1", "otherwise 2")


@pytest.mark.parametrize("turn", [allow_the_foreign, drop_obligations, drop_reasons])
def test_disagreeing_engine_is_not_certified_and_the_input_is_shown(turn: Any) -> None:
    certificate = certify(BUNDLE, Otherwise(turn), Otherwise())
    assert not certificate.covers(BUNDLE, "otherwise 1", "otherwise 1")
    shown = certificate.differences[0]
    assert shown.engine != shown.reference
    assert isinstance(shown.input, dict)


def test_engines_that_always_fail_are_not_certified() -> None:
    certificate = certify(BUNDLE, Otherwise(never_undefined), Otherwise(never_undefined))
    assert certificate.differences == ()
    assert not certificate.covers(BUNDLE, "otherwise 1", "otherwise 1")


def test_engine_failure_counts_as_a_denial_in_the_comparison() -> None:
    """Where the faster engine fails and the other denies, nothing is lost; where the other allows, it is a difference."""
    always_deny = Otherwise(lambda *_: {"allow": False})
    assert certify(BUNDLE, Otherwise(never_undefined), always_deny).differences == ()
    assert certify(BUNDLE, Otherwise(never_undefined), Otherwise()).differences


def test_a_certificate_survives_the_disk() -> None:
    import msgspec

    certificate = certify(BUNDLE, Otherwise(drop_reasons), Otherwise())
    assert (
        msgspec.json.decode(msgspec.json.encode(certificate), type=Certificate).covers(BUNDLE, "x", "y")
        is False
    )


def test_inputs_fall_on_both_sides_of_the_rules_and_repeat_with_their_seed() -> None:
    engine = Otherwise()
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
