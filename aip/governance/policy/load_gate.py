"""The load gate: the checks that a policy bundle must pass before an engine serves it.

    check        requirement
    syntax       every module parses, tests included
    functions    every called function exists; an unknown one would go unnoticed until a rule reaches the call and denies
    purity       decisions use only input and data, not the clock, randomness, network or machine (`IMPURE`),
                 so that they can be cached, replayed and compared between engines. The time is part of `input`
    tests        every `test_` rule is true (or an object with `true` for each case)
    rules.yaml   its rules really affect the decisions (`rules_probe.py`)
    agreement    the fast engine (regorus) is used only if it decides as the reference engine does (`certify`)

`pass_gate` finds all problems at once, each with its file and line if known. `prepare` does all slow or fallible steps before a
bundle is activated. It runs the checks and tests, compares the engines, and warms up the chosen engine with one decision.

The comparison runs the bundle's tests and `INPUTS` generated inputs (`input_generator.py`) on both engines. Many of these
inputs are variations of the tests' example documents. The engines must agree on `allow`, reasons and obligations. If one engine
fails, the other must deny.

The result is a `Certificate`, valid only for that bundle's digest and those versions of the engines. The certificate records
how many inputs were compared. It does not guarantee that the engines agree on every possible input.

The reference engine, rego-cpp, aborts its whole process (`std::terminate`) on some sources that it cannot compile. To protect
the cells, `try_out` first loads each bundle in a child process. The child reads the bundle from standard input, and writes one
`Trial` as JSON. If the child dies or takes too long, the bundle is rejected.

A test alone can cause the abort: in rego-cpp 1.5.2, applying `with` to an iterating rule is enough. So before a crash leads to
rejection, the child is run once more without the tests. The tests then run only on the fast engine, and the certificate counts
them as `unshared`. The engines are still compared on the tests' example documents and on generated inputs.

`prepare_alone` replaces `prepare` on a platform that never loads the fast engine (`policy.engine` in aip.yaml).
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import msgspec

from ...errors import AIPError, Unavailable
from .bundle import Bundle, Module, from_files, pack, unpack
from .decision import BundleRejected, PolicyError, format_decision, is_fault, same_decision
from .engine import LocalEngine, PolicyEngine, RegoCppEngine, RegorusEngine, decide, reference_name
from .input_generator import generate
from .lexer import calls, heads

TESTS_MAX = 10_000  # The maximum number of tests in a bundle, since all of them run at each activation.
EXAMPLES_MAX = 100
IMPURE = frozenset(
    {
        "http.send",
        "net.lookup_ip_addr",
        "opa.runtime",
        "print",
        "rand.intn",
        "time.now_ns",
        "trace",
        "uuid.rfc4122",
    }
)
# These keywords and special names may be followed by a bracket, but are not built-in functions.
NOT_CALLS = frozenset(
    {"if", "in", "not", "some", "every", "contains", "else", "with", "as", "import", "package", "set"}
)
# The number of generated inputs on which the engines are compared. The reference engine needs about two seconds for them.
INPUTS = 1_000
# The minimum number of inputs that both engines must evaluate without error, since engines that always fail agree trivially.
DECIDED_MIN = INPUTS // 2
SEED = 1
# The comparison stops after this many differences, which are enough to show the problem.
DIFFERENCES_MAX = 10
# The time limit for the child process. A thousand inputs take two seconds, and a large bundle needs a few more to compile.
TRIAL_TIMEOUT_S = 120.0
OUTPUT_CHARS_MAX = 500


@dataclass(frozen=True, slots=True)
class TestResult:
    __test__ = False  # This keeps pytest from collecting the class.

    name: str
    file: str
    passed: bool
    problem: str = ""


class Difference(msgspec.Struct, frozen=True):
    """An input on which two engines decide differently. For a test with different results, `input` is the test's name."""

    input: Any
    engine: str
    reference: str


class Certificate(msgspec.Struct, frozen=True):
    """The outcome of comparing an engine with the reference engine on one bundle. It is stored beside the bundle."""

    digest: str
    revision: str
    engine: str
    reference: str
    tests: int
    # The number of inputs to compare. Fewer were compared if too many differences ended the comparison.
    inputs: int
    decided: int  # The number of inputs on which neither engine failed. Only these show agreement.
    allowed: int
    seed: int
    differences: tuple[Difference, ...] = ()
    unshared: int = 0  # The number of tests that only the fast engine could run.

    def covers(self, bundle: Bundle, engine: str, reference: str) -> bool:
        """Return whether this certificate permits `engine` to serve `bundle`."""
        same = (self.digest, self.engine, self.reference) == (bundle.digest, engine, reference)
        return same and not self.differences and self.decided >= DECIDED_MIN


class NotCertified(PolicyError):
    """The fast policy engine decided differently from the reference engine. `details["differences"]` shows the first inputs."""

    code = "policy.not_certified"
    default_hint = (
        "the reference engine serves this bundle; report the difference to the engine's maintainers"
    )


class Trial(msgspec.Struct, frozen=True):
    """The result of checking a bundle in the child process. If it has problems, the reference engine may not serve the bundle."""

    problems: tuple[str, ...] = ()
    tests: int = 0
    unshared: int = 0  # The number of tests that the reference engine could not run.
    # This is None if the fast engine was not compared or may not serve the bundle.
    certificate: Certificate | None = None


class ChildDied(BundleRejected):
    """The process of the reference policy engine ended while it tested a policy."""

    code = "policy.engine_died"


TryOut = Callable[[Bundle, int, int], Trial]


# Gate ----------------------------------------------------------------------------------------------------------------------


def pass_gate(
    bundle: Bundle, make: Callable[[], LocalEngine], *, tests: bool = True
) -> tuple[TestResult, ...]:
    """Check a bundle on one engine and return its test results. Raises `BundleRejected`, with all problems in its details.

    `make` creates the engine. That engine must load the bundle's test modules if `tests` is true; otherwise no tests are run.
    """
    engine = make()
    problems = [*impure_calls(bundle), *missing_functions(bundle, engine)]
    results: tuple[TestResult, ...] = ()
    if not problems:
        engine.load(bundle)
        results = tuple(run_tests(engine, bundle)) if tests else ()
        problems = [f"{test.file}: {test.name}: {test.problem}" for test in results if not test.passed]
    if problems:
        raise BundleRejected(
            f"bundle {bundle.revision} does not pass the load gate of {engine.name}: {problems[0]}"
            + (f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""),
            problems=problems[:100],
        )
    from .rules_probe import refuse_ignored_rules  # This is imported late, since cells do not need it.

    refuse_ignored_rules(bundle, engine)
    return results


def impure_calls(bundle: Bundle) -> Iterator[str]:
    """Yield a problem for each call that would make decisions depend on more than input and data."""
    for module in bundle.served:
        for path, line in calls(module.text):
            if ".".join(path) in IMPURE:
                yield f"{module.path}:{line}: {'.'.join(path)} is not served: facts that change come in `input`"


def missing_functions(bundle: Bundle, engine: LocalEngine) -> Iterator[str]:
    """Yield a problem for each called function that neither the bundle nor the engine defines."""
    defined = {(*module.package, name) for module in bundle.modules for name in heads(module.text)}
    called: dict[str, str] = {}
    for module in bundle.modules:
        for path, line in calls(module.text):
            if not _is_own(path, module, defined):
                called.setdefault(".".join(path), f"{module.path}:{line}")
    for name in sorted(engine.lacks(set(called))):
        yield f"{called[name]}: {engine.name} has no function {name}"


def _is_own(path: tuple[str, ...], module: Module, own: set[tuple[str, ...]]) -> bool:
    if path[0] == "data":
        return path[1:] in own
    return len(path) == 1 and (path[0] in NOT_CALLS or (*module.package, path[0]) in own)


def run_tests(engine: PolicyEngine, bundle: Bundle) -> Iterator[TestResult]:
    """Run every `test_` rule of the bundle, on an engine that has loaded its tests."""
    for number, (module, name) in enumerate(tests_of(bundle)):
        if number >= TESTS_MAX:
            raise BundleRejected(f"more than {TESTS_MAX} tests in the bundle")
        path = "/".join((*module.package, name))
        try:
            value = engine.evaluate(path, {})
        except PolicyError as error:
            yield TestResult(name, module.path, False, error.message)
            continue
        passed = value is True or (
            isinstance(value, dict) and bool(value) and all(v is True for v in value.values())
        )
        problem = "" if passed else _explained(engine, name) or f"is {value!r:.100}, not true"
        yield TestResult(name, module.path, passed, problem)


def _explained(engine: PolicyEngine, test: str) -> str:
    """Describe the configuration's faults if `test` is the shipped policy's configuration test. Otherwise return ""."""
    from .config_faults import CONFIG, EXAMPLE, FAULTS_MAX, WHOLE_TEST, config_faults

    if test != WHOLE_TEST:
        return ""
    try:
        config, example = engine.evaluate(CONFIG, {}), engine.evaluate(EXAMPLE, {})
    except PolicyError:
        return ""  # The caller then reports the test's own failure.
    if not isinstance(config, dict) or not isinstance(example, dict):
        return ""
    return "; ".join(islice(config_faults(config, example), FAULTS_MAX))


def tests_of(bundle: Bundle) -> list[tuple[Module, str]]:
    return [
        (module, name)
        for module in bundle.modules
        for name in sorted(heads(module.text))
        if name.startswith("test_")
    ]


def examples_of(engine: PolicyEngine, bundle: Bundle) -> list[dict[str, Any]]:
    """Return the example documents of a bundle's tests, which are the objects that rules in its test modules define."""
    examples = []
    for module in bundle.modules:
        for name in sorted(heads(module.text)) if module.is_test else ():
            if not name.startswith("test_"):
                try:
                    value = engine.evaluate("/".join((*module.package, name)), {})
                except PolicyError:
                    continue  # This is a function or a rule that needs an input, so it defines no example document.
                if isinstance(value, dict):
                    examples.append(value)
    return examples[:EXAMPLES_MAX]


# Comparison ----------------------------------------------------------------------------------------------------------------


def certify(
    bundle: Bundle,
    engine: LocalEngine,
    reference: LocalEngine,
    *,
    inputs: int = INPUTS,
    seed: int = SEED,
    share_tests: bool = True,
) -> Certificate:
    """Compare two engines on the bundle's tests and on generated inputs, and return the certificate.

    Both engines must have loaded the bundle with its tests. With `share_tests=False`, the reference engine has no tests.
    """
    differences = _test_differences(engine, reference, bundle) if share_tests else []
    tests = len(tests_of(bundle))
    examples = examples_of(engine, bundle)
    decided = allowed = 0
    for document in islice(generate(bundle, seed, examples), inputs):
        actual = decide(engine, document, id="")
        expected = decide(reference, document, id="")
        decided += not is_fault(actual) and not is_fault(expected)
        allowed += expected.allow
        if not same_decision(actual, expected):
            differences.append(Difference(document, format_decision(actual), format_decision(expected)))
            if len(differences) >= DIFFERENCES_MAX:
                break
    return Certificate(
        digest=bundle.digest,
        revision=bundle.revision,
        engine=engine.name,
        reference=reference.name,
        tests=tests if share_tests else 0,
        unshared=0 if share_tests else tests,
        inputs=inputs,
        decided=decided,
        allowed=allowed,
        seed=seed,
        differences=tuple(differences),
    )


def _test_differences(engine: PolicyEngine, reference: PolicyEngine, bundle: Bundle) -> list[Difference]:
    def results(evaluator: PolicyEngine) -> dict[tuple[str, str], TestResult]:
        return {(test.file, test.name): test for test in run_tests(evaluator, bundle)}

    actual, expected = results(engine), results(reference)
    return [
        Difference(f"{file}: {name}", str(actual[file, name].passed), str(expected[file, name].passed))
        for file, name in expected
        if actual[file, name].passed != expected[file, name].passed
    ][:DIFFERENCES_MAX]


# Choice of the engine ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Prepared:
    """An engine that has loaded a bundle and made its first decision."""

    engine: PolicyEngine
    tests: tuple[TestResult, ...]
    certificate: Certificate | None = None
    why: str = ""  # Why the fast engine is not used, for `aip policy show`.


def try_out(bundle: Bundle, inputs: int, seed: int) -> Trial:
    """Run the load gate and the engine comparison in a child process. Raises `BundleRejected` if the reference engine fails."""
    try:
        return _run_child(_Order(inputs, seed, pack(bundle)))
    except ChildDied:
        if not tests_of(bundle):
            raise
    return _run_child(_Order(inputs, seed, pack(bundle), share_tests=False))


def prepare(
    bundle: Bundle,
    certificate: Certificate | None = None,
    *,
    passed: bool = False,
    inputs: int = INPUTS,
    seed: int = SEED,
    try_out: TryOut = try_out,
) -> Prepared:
    """Check a bundle, and return a ready engine for it. Raises `BundleRejected`.

    If `certificate` covers the bundle, the engines are not compared again.

    `passed` means that the bundle passed these checks and got `certificate` when it was activated, so its tests are skipped.
    """
    try:
        fast = RegorusEngine(tests=True)
        if passed and certificate is not None and certificate.covers(bundle, fast.name, reference_name()):
            return _warm(RegorusEngine(), bundle, (), certificate)
        tests = pass_gate(bundle, lambda: fast)
    except (Unavailable, BundleRejected) as error:
        return _by_reference(bundle, error, try_out)
    reference = reference_name()
    if certificate is None or not certificate.covers(bundle, fast.name, reference):
        certificate = try_out(bundle, inputs, seed).certificate
    if certificate is None or not certificate.covers(bundle, fast.name, reference):
        return _warm(RegoCppEngine(), bundle, tests, certificate, _why_not(fast.name, certificate))
    return _warm(RegorusEngine(), bundle, tests, certificate)


def prepare_alone(bundle: Bundle, shipped: Bundle) -> Prepared:
    """Check a bundle and return a ready reference engine, without loading the fast engine. Raises `BundleRejected`.

    `shipped` is the policy that ships with AIP. The reference engine cannot compile its test modules, so unchanged copies of
    them in `bundle` are skipped. One skipped test checks that the configuration is complete; this function checks that
    directly. All other tests must run and pass.
    """
    from .config_faults import IS_WHOLE, WHOLE_TEST

    left_out = [(module, name) for module, name in tests_of(shipped) if module in bundle.modules]
    paths = {module.path for module, _ in left_out}
    tested = from_files({path: body for path, body in bundle.files.items() if path not in paths})
    try:
        _run_child(_Order(0, 0, pack(tested), is_alone=True))
    except ChildDied as error:
        hint = "rego-cpp cannot compile some tests that use `with`: remove those, or set `policy: {engine: both}` in aip.yaml"
        raise ChildDied(error.message, hint=hint) from error
    engine = RegoCppEngine(tests=True)
    tests = pass_gate(tested, lambda: engine)
    if any(name == WHOLE_TEST for _, name in left_out) and engine.evaluate(IS_WHOLE, {}) is not True:
        faults = _explained(engine, WHOLE_TEST) or "see policies/aip/shape.rego"
        raise BundleRejected(f"the configuration of bundle {bundle.revision} is incomplete: {faults}")
    why = "as `policy.engine` in aip.yaml says"
    why += f"; {len(left_out)} tests of the shipped policy were not run" if left_out else ""
    return _warm(RegoCppEngine(), bundle, tests, None, why)


def by_reference_only(bundle: Bundle) -> Prepared:
    """Load a bundle that has already passed its checks into the reference engine (rego-cpp), and return the ready engine."""
    return _warm(RegoCppEngine(), bundle, ())


def _why_not(engine: str, certificate: Certificate | None) -> str:
    if certificate is None:
        return f"{engine} could not be compared with the reference engine"
    if certificate.differences:
        return f"{engine} decides otherwise: {certificate.differences[0]}"[:500]
    return f"only {certificate.decided} of {certificate.inputs} generated inputs were decided: too few to compare {engine}"


def _by_reference(bundle: Bundle, refusal: Unavailable | BundleRejected, try_out: TryOut) -> Prepared:
    """Fall back to the reference engine for a bundle that the fast engine refused. If both refuse, report both problems."""
    try:
        if try_out(bundle, 0, 0).unshared:
            raise BundleRejected("no engine can run both the rules and the tests of this bundle")
        tests = pass_gate(bundle, lambda: RegoCppEngine(tests=True))
    except (Unavailable, BundleRejected) as error:
        problems = list(dict.fromkeys([*_problems(refusal), *_problems(error)]))
        raise BundleRejected(
            f"neither policy engine accepts this bundle: {problems[0]}", hint=refusal.hint, problems=problems
        ) from refusal
    return _warm(RegoCppEngine(), bundle, tests, None, refusal.message)


def _problems(error: AIPError) -> list[str]:
    return list(error.details.get("problems", [error.message]))


def _warm(
    engine: PolicyEngine,
    bundle: Bundle,
    tests: tuple[TestResult, ...],
    certificate: Certificate | None = None,
    why: str = "",
) -> Prepared:
    engine.load(bundle)
    decide(engine, {}, id="warm")  # The first decision compiles everything. Its result is ignored.
    return Prepared(engine, tests, certificate, why)


# Child process -------------------------------------------------------------------------------------------------------------


class _Order(msgspec.Struct, frozen=True):
    inputs: int
    seed: int
    archive: bytes
    share_tests: bool = True
    is_alone: bool = False


def _run_child(order: _Order) -> Trial:
    # `-P` keeps a file such as `types.py` in the current folder from shadowing the standard library.
    command = [sys.executable, "-P", "-m", __spec__.name]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(part for part in sys.path if part)}
    try:
        child = subprocess.run(  # noqa: S603 - our own interpreter and module.
            command,
            input=msgspec.msgpack.encode(order),
            capture_output=True,
            timeout=TRIAL_TIMEOUT_S,
            env=environment,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise BundleRejected(
            f"the reference engine did not finish with the bundle in {TRIAL_TIMEOUT_S:.0f} s"
        ) from error
    if child.returncode != 0:
        words = child.stderr.decode(errors="replace").strip()[-OUTPUT_CHARS_MAX:]
        code = child.returncode
        how = f"by {signal.Signals(-code).name}" if code < 0 else f"with code {code}"
        raise ChildDied(
            f"the reference engine's process ended {how}: {words}",
            hint="find the module that it cannot compile: run `aip policy check` on half of the modules, and keep halving",
        )
    trial = msgspec.json.decode(child.stdout.splitlines()[-1], type=Trial)
    if trial.problems:
        raise BundleRejected(
            f"the reference engine refuses the bundle: {trial.problems[0]}", problems=list(trial.problems)
        )
    return trial


def examine(
    bundle: Bundle, inputs: int, seed: int, *, share_tests: bool = True, is_alone: bool = False
) -> Trial:
    """Check a bundle on the reference engine and compare the engines, in the child process. `is_alone` skips the fast engine."""
    reference = RegoCppEngine(tests=share_tests)
    try:
        tests = pass_gate(bundle, lambda: reference, tests=share_tests)
    except BundleRejected as error:
        return Trial(tuple(_problems(error)))
    if is_alone:
        return Trial(tests=len(tests))
    unshared = 0 if share_tests else len(tests_of(bundle))
    try:
        fast = RegorusEngine(tests=True)
        pass_gate(bundle, lambda: fast)
    except Unavailable, BundleRejected:
        return Trial(tests=len(tests), unshared=unshared)
    certificate = certify(bundle, fast, reference, inputs=inputs, seed=seed, share_tests=share_tests)
    return Trial(tests=len(tests), unshared=unshared, certificate=certificate)


def main() -> None:
    order = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=_Order)
    trial = examine(
        unpack(order.archive),
        order.inputs,
        order.seed,
        share_tests=order.share_tests,
        is_alone=order.is_alone,
    )
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(trial) + b"\n")


if __name__ == "__main__":
    main()
