"""The load gate: the checks that a policy bundle must pass before an engine serves it.

    check        requirement
    syntax       every module parses, tests included
    functions    every called function exists; an unknown one would go unnoticed until a rule reaches the call and denies
    names        every variable is bound, and every call has the right number of arguments (`safety.py`)
    purity       decisions use only input and data, not the clock, randomness, network or machine (`IMPURE`),
                 so that they can be cached, replayed and compared between engines. The time is part of `input`
    tests        every `test_` rule is true (or an object with `true` for each case)
    rules.yaml   its rules really affect the decisions (`rules_probe.py`)

`pass_gate` finds all problems at once, each with its file and line if known. A bundle passes it once, before it is
activated. Each process then only needs `ready_engine`.

rego-cpp aborts its whole process (`std::terminate`) on some sources that it cannot compile, and exhausts the memory on others. To
protect the cells, a child process tries each bundle first. The child reads the bundle from standard input, and writes one `Trial`
as JSON. If the child dies, or exceeds its time or memory, the bundle is rejected.

The Rego that ships with AIP is known to compile and to pass its tests. A bundle that changes only the configuration therefore
needs no child, and only the test of its configuration runs.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

import msgspec

from .bundle import Bundle, Module, pack, unpack
from .decision import BundleRejected, PolicyError
from .engine import PolicyEngine, RegoCppEngine, decide
from .lexer import calls, heads
from .safety import unsafe_names

TESTS_MAX = 10_000  # The maximum number of tests in a bundle, since all of them run at each activation.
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
# The limits of the child process. The shipped tests take two seconds and 150 MiB, and a table of 10,000 rows eight seconds.
TRIAL_TIMEOUT_S = 120.0
TRIAL_MEMORY_BYTES_MAX = 2**30
OUTPUT_CHARS_MAX = 500


@dataclass(frozen=True, slots=True)
class TestResult:
    __test__ = False  # This keeps pytest from collecting the class.

    name: str
    file: str
    passed: bool
    problem: str = ""


class Trial(msgspec.Struct, frozen=True):
    """The result of checking a bundle. It has `problems` if the bundle was rejected before or after its tests."""

    tests: tuple[TestResult, ...] = ()
    problems: tuple[str, ...] = ()
    hint: str = ""


class ChildDied(BundleRejected):
    """The process of the policy engine ended while it tested a policy."""

    code = "policy.engine_died"


def pass_gate(bundle: Bundle, shipped: Bundle) -> tuple[TestResult, ...]:
    """Check a bundle and return its test results. Raises `BundleRejected`, with all problems in its details.

    `shipped` is the policy that ships with AIP.
    """
    trial = examine(bundle, tests=False) if bundle.modules == shipped.modules else try_out(bundle)
    failed = (f"{test.file}: {test.name}: {test.problem}" for test in trial.tests if not test.passed)
    if problems := [*failed, *trial.problems]:
        raise BundleRejected(
            f"bundle {bundle.revision} does not pass the load gate: {problems[0]}"
            + (f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""),
            hint=trial.hint,
            problems=problems[:100],
        )
    return trial.tests


def examine(bundle: Bundle, *, tests: bool = True) -> Trial:
    """Check a bundle in this process. Without `tests`, its Rego must be the shipped one, and only its configuration is tested."""
    from .rules_probe import refuse_ignored_rules  # This is imported late, since cells do not need it.

    engine = RegoCppEngine(tests=tests)
    results: tuple[TestResult, ...] = ()
    if tests and (problems := (*impure_calls(bundle), *missing_functions(bundle, engine))):
        return Trial(problems=problems)
    try:
        engine.load(bundle)
        if tests and (problems := tuple(unsafe_names(bundle))):
            return Trial(problems=problems)
        results = tuple(run_tests(engine, bundle)) if tests else (_configuration_test(engine, bundle),)
        if all(test.passed for test in results):
            refuse_ignored_rules(bundle, engine)
    except (BundleRejected, PolicyError) as error:
        return Trial(results, (error.message,), error.hint)
    return Trial(results)


def impure_calls(bundle: Bundle) -> Iterator[str]:
    """Yield a problem for each call that would make decisions depend on more than input and data."""
    for module in bundle.served:
        for path, line in calls(module.text):
            if ".".join(path) in IMPURE:
                yield f"{module.path}:{line}: {'.'.join(path)} is not served: facts that change come in `input`"


def missing_functions(bundle: Bundle, engine: RegoCppEngine) -> Iterator[str]:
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
        return any(path[1:size] in own for size in range(2, len(path) + 1))
    return (len(path) == 1 and path[0] in NOT_CALLS) or (*module.package, path[0]) in own


def run_tests(engine: RegoCppEngine, bundle: Bundle) -> Iterator[TestResult]:
    """Run every `test_` rule of the bundle, on an engine that has loaded its tests."""
    tests = {"/".join((*module.package, name)): (module, name) for module, name in tests_of(bundle)}
    if len(tests) > TESTS_MAX:
        raise BundleRejected(f"more than {TESTS_MAX} tests in the bundle")
    engine.compile_together(list(tests))
    for path, (module, name) in tests.items():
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


def _configuration_test(engine: PolicyEngine, bundle: Bundle) -> TestResult:
    """Run the shipped policy's test of its configuration, on an engine that has not loaded the tests."""
    from .config_faults import IS_WHOLE, WHOLE_FILE, WHOLE_TEST

    if engine.evaluate(IS_WHOLE, {}) is True:
        return TestResult(WHOLE_TEST, WHOLE_FILE, True)
    with_tests = RegoCppEngine(tests=True)
    with_tests.load(bundle)
    problem = _explained(with_tests, WHOLE_TEST) or "see aip/shape.rego"
    return TestResult(WHOLE_TEST, WHOLE_FILE, False, problem)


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


def ready_engine(bundle: Bundle) -> RegoCppEngine:
    """Return an engine that has loaded and compiled a bundle, without running its tests. Raises `BundleRejected`."""
    engine = RegoCppEngine()
    if missing := list(missing_functions(bundle, engine)):
        raise BundleRejected(missing[0], problems=missing)
    engine.load(bundle)
    decide(engine, {}, id="warm")  # The first decision compiles everything. Its result is ignored.
    return engine


# Child process -------------------------------------------------------------------------------------------------------------


def try_out(bundle: Bundle) -> Trial:
    """Examine a bundle with all its tests in a child process. Raises `BundleRejected` if that process fails."""
    # `-P` keeps a file such as `types.py` in the current folder from shadowing the standard library.
    command = [sys.executable, "-P", "-m", __spec__.name]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(part for part in sys.path if part)}
    try:
        child = subprocess.run(  # noqa: S603 - our own interpreter and module.
            command,
            input=pack(bundle),
            capture_output=True,
            timeout=TRIAL_TIMEOUT_S,
            env=environment,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise BundleRejected(
            f"the policy engine did not finish with the bundle in {TRIAL_TIMEOUT_S:.0f} s"
        ) from error
    if child.returncode != 0:
        words = child.stderr.decode(errors="replace").strip()[-OUTPUT_CHARS_MAX:]
        code = child.returncode
        how = f"by {signal.Signals(-code).name}" if code < 0 else f"with code {code}"
        raise ChildDied(
            f"the policy engine's process ended {how}: {words}",
            hint="call no function of your own in an expression that has `with`; "
            "or find the module that rego-cpp cannot compile: run `aip policy check` on half of the modules, and keep halving",
        )
    return msgspec.json.decode(child.stdout.splitlines()[-1], type=Trial)


def _watch_memory() -> None:
    """End this process if it grows too large. A limit on the address space would count what rego-cpp only reserves."""
    import psutil

    process = psutil.Process()
    while process.memory_info().rss < TRIAL_MEMORY_BYTES_MAX:
        time.sleep(0.05)
    print(f"it needed more than {TRIAL_MEMORY_BYTES_MAX >> 20} MiB", file=sys.stderr, flush=True)
    os._exit(1)


def main() -> None:
    threading.Thread(target=_watch_memory, daemon=True).start()
    trial = examine(bundle := unpack(sys.stdin.buffer.read()))
    if not trial.problems:
        ready_engine(bundle)  # The cells will do this too, and must survive it.
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(trial) + b"\n")


if __name__ == "__main__":
    main()
