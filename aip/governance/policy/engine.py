"""Policy engines: each evaluates one bundle of Rego in this process.

    class           library          used for
    RegorusEngine   regorus (Rust)   speed: each bundle on which both engines were found to agree (`load_gate.py`)
    RegoCppEngine   rego-cpp         reference: all other bundles, such as those that need features missing from regorus

An engine is given a rule's path (`aip/decision`, as in OPA's REST API) and an input. It returns a plain value, or `UNDEFINED`
if no rule applies. `decide` evaluates `DECISION_PATH` and returns a `Decision`.

Guaranteed: every failure becomes a `Decision` with `allow=False` and a reason that names the failure. This covers errors,
undefined or malformed values, time-outs and Rust panics. A panic arrives as a `BaseException`, which `except Exception` would
miss. A failing built-in function raises an error rather than yielding `undefined`, so it also causes a denial.

An engine serves one bundle for its whole life. A reload builds another engine and swaps it in (`enforcement.py`), so no decision
mixes two revisions.

Not guaranteed: a time limit. Rego always terminates, but an evaluation may be slow. The size limits on bundles and inputs, and
the checks in `load_gate.py`, keep evaluations short. An engine that queries a server has a deadline of its own.

Why these two libraries: OPA's test suite has 2,067 cases, 757 of them for the core language. regorus passes 676 core cases and
decides in 145 µs (ten rules over 10,000 agents in data, one CPU core). rego-cpp passes 755 and takes 5 ms, or 0.9 ms with a
bundle of roles and limits. OPA's own engine passes 752 (the test harness causes the other failures). Its package needs a newer
Python than AIP's, so only `scripts/oracle` uses it, for comparison.

regorus also has a faster byte-code machine, which AIP does not use. If two rules conflict, that machine returns a value instead
of an error, and so could wrongly allow a message.

One person packages regorus for Python, whereas rego-cpp's authors maintain their package. A platform can use rego-cpp alone
(`policy.engine` in aip.yaml). However, rego-cpp cannot run the tests of the shipped policies. It also takes seconds to load a
table that regorus loads in 0.1 s.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import importlib.metadata
import json
import threading
import weakref
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from ...errors import AIPError, Unavailable
from .bundle import Bundle, Module
from .decision import (
    DECISION_PATH,
    UNDEFINED,
    BundleRejected,
    Decision,
    PolicyError,
    denial,
    encode_input,
    read_decision,
)
from .spellings import with_all_spellings

REGORUS_PACKAGE = "gordon-to-regorus"
PATH_DEPTH_MAX = 32  # The same limit as for the folder depth of a bundle.
PLANS_MAX = 64  # The maximum compiled Rego queries cached per thread. A platform needs only one.
ERROR_CHARS_MAX = 500
# regorus's output for an undefined rule. It is ambiguous, since a rule's real value may be the same string.
UNDEFINED_TEXT = '"<undefined>"'
_NOT_A_RULE = "not a valid rule path"


class PolicyEngine(Protocol):
    name: str

    @property
    def bundle(self) -> Bundle | None:
        """The bundle that is loaded."""

    def load(self, bundle: Bundle) -> None:
        """Load the bundle to evaluate. Raises `BundleRejected`, or `PolicyError` if a bundle is already loaded."""

    def evaluate(self, path: str, input: Any) -> Any:
        """Evaluate `data.<path>` for an input of plain JSON values. Returns the value or `UNDEFINED`. Raises `PolicyError`."""


class LocalEngine(PolicyEngine, Protocol):
    """A policy engine that runs in this process and can report which built-in functions it has."""

    def lacks(self, names: set[str]) -> set[str]:
        """Return the built-in functions among `names` that the engine does not have."""


def decide(engine: PolicyEngine, input: Any, *, id: str) -> Decision:
    """Evaluate the policy for this input. Every failure becomes a denial; only cancellation and process exit propagate."""
    # Read the bundle once, so that a concurrent load cannot give this decision a newer revision.
    bundle = engine.bundle
    if bundle is None:
        return denial(f"engine {engine.name} has no policy bundle", id=id, engine=engine.name)
    try:
        value = engine.evaluate(DECISION_PATH, input)
    except KeyboardInterrupt, SystemExit, GeneratorExit, asyncio.CancelledError:
        raise
    except BaseException as error:  # noqa: BLE001 - an engine's panic is no Exception, and must deny all the same.
        reason = error.message if isinstance(error, AIPError) else f"{type(error).__name__}: {error}"
        text = f"the policy could not be evaluated: {reason[:ERROR_CHARS_MAX]}"
        return denial(text, id=id, engine=engine.name, revision=bundle.revision)
    return read_decision(value, bundle.revision, bundle.place_of, id=id, engine=engine.name)


def path_of(path: str) -> tuple[str, ...]:
    """Split a rule path such as `aip/decision` into its parts. Raises `PolicyError` if it is invalid."""
    parts = tuple(path.strip("/").split("/"))
    if len(parts) > PATH_DEPTH_MAX or not all(parts):
        raise PolicyError(f"not a path of a rule: {path[:80]!r}", hint="such as aip/decision")
    return parts


class _Engine:
    """The base class of both engines. An engine has one bundle, and a separate interpreter in each thread."""

    def __init__(self, binding: Any, name: str, tests: bool) -> None:
        self.name = name
        self._binding = binding
        self._tests = tests
        self._bundle: Bundle | None = None
        self._data = ""

    @property
    def bundle(self) -> Bundle | None:
        return self._bundle

    def load(self, bundle: Bundle) -> None:
        if self._bundle is not None:
            raise PolicyError(
                "this engine serves a bundle already: create a new engine to load another bundle"
            )
        self._data = json.dumps(with_all_spellings(bundle))
        self._build(bundle)
        self._bundle = bundle

    def _build(self, bundle: Bundle) -> Any:
        """Compile the bundle in this thread. Raises `BundleRejected`."""
        raise NotImplementedError

    def _modules(self, bundle: Bundle) -> tuple[Module, ...]:
        return bundle.modules if self._tests else bundle.served

    def _loaded(self) -> Bundle:
        if self._bundle is None:
            raise PolicyError("no policy bundle is loaded")
        return self._bundle

    def _unparsable(self, module: Module, error: Exception) -> BundleRejected:
        return BundleRejected(f"{self.name} cannot parse {module.path}: {_one_line(error)}")


# regorus -------------------------------------------------------------------------------------------------------------------


def regorus_binding() -> Any:
    """Import and return the regorus module. Raises `Unavailable`."""
    try:
        return importlib.import_module("regorus")
    except ImportError as error:
        raise _not_loaded("regorus", error) from error


# The native objects that lost their last reference in a foreign thread, by the id of the thread that must free them.
_unfreed: dict[int, list[Any]] = {}


class RegorusInterpreter:
    """A `regorus.Engine`, with the same methods. Only the thread that created it may use it, but any thread may drop it.

    regorus prints an error and leaks the memory if a foreign thread frees an engine. That thread cannot be chosen: the garbage
    collector runs in any thread, and a forked child drops the data of all other threads. So a foreign thread sets the engine
    aside, and the owning thread frees it when it creates its next interpreter.
    """

    def __init__(self, original: RegorusInterpreter | None = None) -> None:
        """Create an empty interpreter, or a copy of `original`."""
        self._thread_id = threading.get_native_id()
        _unfreed.get(self._thread_id, []).clear()
        self._native = regorus_binding().Engine() if original is None else original.clone()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        # A bound method of the native object would keep it alive, beyond the reach of `__del__`.
        return functools.partial(self._call, method)

    def _call(self, method: str, *arguments: Any) -> Any:
        return getattr(self._native, method)(*arguments)

    def __del__(self) -> None:
        if threading.get_native_id() != self._thread_id:
            _unfreed.setdefault(self._thread_id, []).append(vars(self).pop("_native", None))


class _Program:
    """A token that identifies a set of modules and data. It lives as long as any engine uses them."""


_programs: weakref.WeakValueDictionary[object, _Program] = weakref.WeakValueDictionary()


class _ThreadEngines(threading.local):
    """The regorus interpreters of one thread, one for each distinct set of Rego modules and data."""

    def __init__(self) -> None:
        self.engines: dict[weakref.ref[_Program], RegorusInterpreter] = {}


_thread = _ThreadEngines()


class RegorusEngine(_Engine):
    """The fast policy engine, which uses regorus.

    Each thread has its own interpreter, because regorus panics if another thread uses one. An interpreter is discarded after a
    panic. A thread frees its unused interpreters whenever it builds a new one.

    One process may host many cells, each with an engine. So engines with the same modules and data share a thread's
    interpreter.
    """

    def __init__(self, *, tests: bool = False) -> None:
        """Create the engine. If `tests` is true, the engine will also load a bundle's test modules, so that they can be run."""
        binding = regorus_binding()
        super().__init__(binding, f"regorus {importlib.metadata.version(REGORUS_PACKAGE)}", tests)
        self._program = _Program()

    def evaluate(self, path: str, input: Any) -> Any:
        body = encode_input(input).decode()
        cached = _thread.engines.get(weakref.ref(self._program))
        interpreter = self._build(self._loaded()) if cached is None else cached
        try:
            interpreter.set_input_json(body)
            return self._value(interpreter, path_of(path))
        except PolicyError:
            raise
        except Exception as error:
            raise PolicyError(_one_line(error)) from error
        except BaseException:
            # After a Rust panic the interpreter's state is unknown, so discard it.
            _thread.engines.pop(weakref.ref(self._program), None)
            raise

    def lacks(self, names: set[str]) -> set[str]:
        interpreter = RegorusInterpreter()
        interpreter.set_input_json("{}")
        answer = json.loads(interpreter.eval_query_as_json("opa.runtime()"))
        return names - set(answer["result"][0]["expressions"][0]["value"]["builtins"])

    def _build(self, bundle: Bundle) -> RegorusInterpreter:
        """Return this thread's interpreter for the bundle, building it if needed. Building also frees unused interpreters."""
        sources = tuple((module.path, module.text) for module in self._modules(bundle))
        self._program = _programs.setdefault((sources, self._data), _Program())
        if (cached := _thread.engines.get(weakref.ref(self._program))) is not None:
            return cached
        interpreter = RegorusInterpreter()
        interpreter.set_gather_prints(True)
        for module in self._modules(bundle):
            try:
                interpreter.add_policy(module.path, module.text)
            except Exception as error:
                raise self._unparsable(module, error) from error
        interpreter.add_data_json(self._data)
        engines = _thread.engines
        for program in [program for program in engines if program() is None]:
            del engines[program]
        engines[weakref.ref(self._program)] = interpreter
        return interpreter

    @staticmethod
    def _value(interpreter: RegorusInterpreter, path: tuple[str, ...]) -> Any:
        """Evaluate `path` as a Rego rule, which is fastest.

        Fall back to a query if `path` names a package or data, or if regorus returns the ambiguous `UNDEFINED_TEXT`.
        """
        try:
            text = interpreter.eval_rule_as_json(".".join(("data", *path)))
        except RuntimeError as error:
            if _NOT_A_RULE not in str(error):
                raise
            text = UNDEFINED_TEXT
        if text != UNDEFINED_TEXT:
            return msgspec.json.decode(text)
        results = msgspec.json.decode(interpreter.eval_query_as_json(query_of(path))).get("result")
        return results[0]["expressions"][0]["value"] if results else UNDEFINED


# rego-cpp ------------------------------------------------------------------------------------------------------------------


def regocpp_binding() -> Any:
    """Import and return the rego-cpp module. Raises `Unavailable`."""
    try:
        return importlib.import_module("regopy")
    except (ImportError, OSError) as error:  # ctypes raises `OSError` if the native library fails to load.
        raise _not_loaded("rego-cpp", error) from error


def reference_name() -> str:
    """Return the reference engine's name and version for certificates, without loading its 11 MiB library.

    Raises `Unavailable` if the package is not installed.
    """
    try:
        return f"rego-cpp {importlib.metadata.version('regopy')}"
    except ImportError as error:
        raise _not_loaded("rego-cpp", error) from error


class RegoCppEngine(_Engine):
    """The reference policy engine, which uses rego-cpp. It slows down as a bundle's data grows, so keep tables small.

    rego-cpp 1.5.2 differs from OPA in four ways. First, it sorts values of mixed types in another order, so rules must check
    types before comparing. Second, `count` and `substring` treat an escaped character in an input string as two characters.
    Third, it prints floats with six digits. Fourth, Rego's `with` keyword may crash the process. The checks in `load_gate.py`
    detect whether a bundle is affected.

    Each thread caches the compiled queries of up to `PLANS_MAX` rule paths.
    """

    def __init__(self, *, tests: bool = False) -> None:
        """Create the engine. If `tests` is true, the engine will also load a bundle's test modules, so that they can be run."""
        super().__init__(regocpp_binding(), reference_name(), tests)
        self._here = threading.local()

    def evaluate(self, path: str, input: Any) -> Any:
        body = encode_input(input)
        interpreter, plan = self._plan(path_of(path))
        try:
            # Pass the JSON as a Rego term, since Python values would be converted node by node.
            interpreter.set_input_term(body.decode())
            output = interpreter.query_bundle(plan)
            text = str(output)
        except (self._binding.RegoError, ValueError) as error:
            raise PolicyError(_one_line(error)) from error
        if text == "undefined":
            return UNDEFINED
        if not output.results:
            raise PolicyError(f"{self.name}: {text[:ERROR_CHARS_MAX]}")
        return msgspec.json.decode(text)["bindings"]["value"]

    def lacks(self, names: set[str]) -> set[str]:
        interpreter = self._binding.Interpreter()
        return {name for name in names if not interpreter.is_builtin(name)}

    def _build(self, bundle: Bundle) -> Any:
        interpreter = self._binding.Interpreter()
        interpreter.strict_built_in_errors = True
        interpreter.log_level = self._binding.LogLevel.NONE
        for module in self._modules(bundle):
            try:
                interpreter.add_module(module.path, module.text)
            except self._binding.RegoError as error:
                raise self._unparsable(module, error) from error
        interpreter.add_data_json(self._data)
        return interpreter

    def _plan(self, path: tuple[str, ...]) -> tuple[Any, Any]:
        """Return an interpreter and its compiled query for this path, cached per thread."""
        plans: dict[tuple[str, ...], tuple[Any, Any]] | None = getattr(self._here, "plans", None)
        if plans is None:
            plans = self._here.plans = {}
        if (cached := plans.get(path)) is not None:
            return cached
        interpreter = self._build(self._loaded())
        try:
            plan = interpreter.build(f"value = {query_of(path)}", [])
        except (self._binding.RegoError, ValueError) as error:
            raise PolicyError(
                f"{self.name} cannot compile data.{'.'.join(path)}: {_one_line(error)}"
            ) from error
        while len(plans) >= PLANS_MAX:
            del plans[next(iter(plans))]
        plans[path] = interpreter, plan
        return interpreter, plan


def query_of(path: tuple[str, ...]) -> str:
    """Convert a path into a Rego query such as `data["aip"]["decision"]`, which is safe for any characters."""
    return "data" + "".join(f"[{json.dumps(part)}]" for part in path)


def _not_loaded(engine: str, error: Exception) -> Unavailable:
    if "libatomic" in str(error):
        hint = "install the system's library: `apt install libatomic1`, or `dnf install libatomic`"
    else:
        hint = "install AIP again with its dependencies, on a system that docs/operate/install.md names"
    return Unavailable(f"the policy engine {engine} cannot be loaded: {_one_line(error)}", hint=hint)


def _one_line(error: Exception) -> str:
    """Return the error's message as one line, without the backtrace that regorus appends."""
    words = " ".join(str(error).partition("Stack backtrace")[0].split())
    return words[:ERROR_CHARS_MAX] or type(error).__name__
