"""The policy engine: rego-cpp, which evaluates one bundle of Rego in this process.

An engine is given a rule's path (`aip/decision`, as in OPA's REST API) and an input. It returns a plain value, or `UNDEFINED`
if no rule applies. `decide` evaluates `DECISION_PATH` and returns a `Decision`.

Guaranteed: every failure becomes a `Decision` with `allow=False` and a reason that names the failure. This covers errors,
undefined or malformed values, and time-outs. A failing built-in function raises an error rather than yielding `undefined`, so it
also causes a denial.

An engine serves one bundle for its whole life. A reload builds another engine and swaps it in (`enforcement.py`), so no decision
mixes two revisions.

Not guaranteed: a time limit. Rego always terminates, but an evaluation may be slow. The size limits on bundles and inputs, and
the checks in `load_gate.py`, keep evaluations short. An engine that queries a server has a deadline of its own.

Why rego-cpp: its makers publish its Python package, and it passes 755 of the 757 cases that OPA's test suite has for the core
language. A decision takes milliseconds, but nearly all come from the cache (`decision_cache.py`).
"""

from __future__ import annotations

import importlib
import importlib.metadata
import json
import re
import resource
import sys
import threading
import weakref
from collections.abc import Sequence
from functools import cache
from typing import Any, Protocol

import msgspec

from ...errors import AIPError, Unavailable
from .bundle import Bundle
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
from .rewriting import RAISE, rewritten
from .spellings import with_all_spellings

PATH_DEPTH_MAX = 32  # The same limit as for the folder depth of a bundle.
PLANS_MAX = 64  # The maximum compiled Rego queries cached for a bundle. A platform needs only one.
ERROR_CHARS_MAX = 500
# rego-cpp reports an error as a tree. This is a node's start: `(error 6:a.rego|16|42 (errormsg 18:Invalid collection)`.
_ERROR = re.compile(r"\(error (?:\d+:(?P<file>[^|\n]*))?\|?(?P<offset>\d*)[^\n]*\s*\(errormsg (?P<size>\d+):")


class PolicyEngine(Protocol):
    name: str

    @property
    def bundle(self) -> Bundle | None:
        """The bundle that is loaded."""

    def load(self, bundle: Bundle) -> None:
        """Load the bundle to evaluate. Raises `BundleRejected`, or `PolicyError` if a bundle is already loaded."""

    def evaluate(self, path: str, input: Any) -> Any:
        """Evaluate `data.<path>` for an input of plain JSON values. Returns the value or `UNDEFINED`. Raises `PolicyError`."""


def decide(engine: PolicyEngine, input: Any, *, id: str) -> Decision:
    """Evaluate the policy for this input. Every failure becomes a denial; only cancellation and process exit propagate."""
    # Read the bundle once, so that a concurrent load cannot give this decision a newer revision.
    bundle = engine.bundle
    if bundle is None:
        return denial(f"engine {engine.name} has no policy bundle", id=id, engine=engine.name)
    try:
        value = engine.evaluate(DECISION_PATH, input)
    except Exception as error:  # noqa: BLE001 - every failure must deny.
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


def rego_library() -> Any:
    """Import rego-cpp's package. Raises `ImportError` or `OSError`.

    Its allocator reserves more address space than `ulimit -v` ever grants, and aborts the process if that fails. So under such
    a limit, the allocator of the C++ library is loaded first and takes its place.
    """
    if sys.platform == "linux" and resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        import ctypes

        ctypes.CDLL("libstdc++.so.6", ctypes.RTLD_GLOBAL)
    return importlib.import_module("regopy")


class _Program:
    """A bundle in an interpreter, with its compiled queries. Only the holder of `lock` may use either."""

    def __init__(self, interpreter: Any, texts: dict[str, str]) -> None:
        self.interpreter = interpreter
        self.lock = threading.Lock()
        self.texts = texts
        self.plans: dict[tuple[str, ...], Any] = {}
        self.rules: tuple[frozenset[str], Any] = frozenset(), None  # The result of `compile_together`.


# One process may host many cells, each with an engine. Engines with the same bundle share its program, and so compile it once.
_programs: weakref.WeakValueDictionary[tuple[str, bool], _Program] = weakref.WeakValueDictionary()


class RegoCppEngine:
    """The policy engine. It slows down as a bundle's data grows, so keep tables small. Any thread may use it.

    rego-cpp 1.5.2 differs from OPA in three ways, besides those that `rewriting.py` and `safety.py` remove. First, it sorts
    values of mixed types in another order, so rules must check types before comparing. Second, it sorts a quote or control
    character in a string as its JSON escape. Third, it rounds the floats that it returns.
    """

    def __init__(self, *, tests: bool = False) -> None:
        """Create the engine. If `tests` is true, it will also load a bundle's test modules. Raises `Unavailable`."""
        try:
            self._regopy = rego_library()
        except (
            ImportError,
            OSError,
        ) as error:  # ctypes raises `OSError` if the native library fails to load.
            hint = "install AIP again with its dependencies, on a system that docs/operate/install.md names"
            if "libatomic" in str(error):
                hint = "install the system's library: `apt install libatomic1`, or `dnf install libatomic`"
            raise Unavailable(f"the policy engine rego-cpp cannot be loaded: {error}", hint=hint) from error
        self.name = engine_name()
        self.bundle: Bundle | None = None
        self._tests = tests

    def load(self, bundle: Bundle) -> None:
        if self.bundle is not None:
            raise PolicyError(
                "this engine serves a bundle already: create a new engine to load another bundle"
            )
        key = bundle.digest, self._tests
        self._program = _programs.get(key) or _programs.setdefault(key, self._parse(bundle))
        self.bundle = bundle

    def evaluate(self, path: str, input: Any) -> Any:
        if self.bundle is None:
            raise PolicyError("no policy bundle is loaded")
        program, body = self._program, encode_input(input)
        with program.lock:
            try:
                # Pass the JSON as a Rego term, since Python values would be converted node by node.
                program.interpreter.set_input_term(body.decode())
                entrypoints, plan = program.rules
                if path in entrypoints:
                    output = program.interpreter.query_bundle_entrypoint(plan, path)
                else:
                    output = program.interpreter.query_bundle(self._plan(path_of(path)))
                if not output.ok():
                    raise PolicyError(_first_error(output.node()))
                text = str(output)
            except self._regopy.RegoError as error:
                raise PolicyError(_described(str(error), program)) from error
            except ValueError as error:  # regopy fails to decode the engine's report of a recursion.
                raise PolicyError("rego-cpp gave no valid answer; a rule may depend on itself") from error
        if text == "undefined":
            return UNDEFINED
        answer = msgspec.json.decode(text)
        return answer["expressions"][0] if path in entrypoints else answer["bindings"]["value"]

    def compile_together(self, paths: Sequence[str]) -> None:
        """Compile these rules at once, since `evaluate` would compile the whole bundle for each. Raises `PolicyError`."""
        with self._program.lock:
            self._program.rules = frozenset(paths), self._compile("true", paths)

    def lacks(self, names: set[str]) -> set[str]:
        """Return the built-in functions among `names` that the engine does not have."""
        interpreter = self._regopy.Interpreter()
        return {name for name in names if not interpreter.is_builtin(name)}

    def _parse(self, bundle: Bundle) -> _Program:
        program = _Program(
            self._regopy.Interpreter(), rewritten(bundle.modules if self._tests else bundle.served)
        )
        program.interpreter.strict_built_in_errors = True
        program.interpreter.log_level = self._regopy.LogLevel.NONE
        try:
            for path, text in program.texts.items():
                program.interpreter.add_module(path, text)
            # rego-cpp compares strings with their escapes, so the data needs the same encoder as the input.
            program.interpreter.add_data_json(msgspec.json.encode(with_all_spellings(bundle)).decode())
        except self._regopy.RegoError as error:
            raise BundleRejected(f"{self.name} cannot parse {_described(str(error), program)}") from error
        return program

    def _plan(self, path: tuple[str, ...]) -> Any:
        plans = self._program.plans
        if path not in plans:
            if len(plans) >= PLANS_MAX:
                del plans[next(iter(plans))]
            plans[path] = self._compile(f"value = {query_of(path)}", [])
        return plans[path]

    def _compile(self, query: str, entrypoints: Sequence[str]) -> Any:
        plan = self._program.interpreter.build(query, entrypoints)
        if not plan.ok():
            raise PolicyError(f"{self.name} cannot compile the policy: {_first_error(plan.node())}")
        return plan


def engine_name() -> str:
    """Return the engine's name and version, without loading its 11 MiB library."""
    return f"rego-cpp {importlib.metadata.version('regopy')}"


@cache
def builtin_takes(name: str, count: int | None) -> bool:
    """Return whether rego-cpp has this built-in function, with `count` parameters unless that is None."""
    regopy = rego_library()
    interpreter = regopy.Interpreter()
    interpreter.log_level, interpreter.strict_built_in_errors = regopy.LogLevel.NONE, True
    if count is None or not interpreter.is_builtin(name):
        return bool(interpreter.is_builtin(name))
    if count == 0:  # A call that lacks all its arguments would crash the process.
        return name in ("opa.runtime", "rego.metadata.chain", "rego.metadata.rule", "time.now_ns")
    # rego-cpp reveals the number only by refusing a call. It counts the arguments before it looks at their types.
    try:
        output = interpreter.query(f"value := {name}({', '.join(['null'] * count)})")
    except ValueError:  # regopy fails to decode some reports of a wrong type.
        return True
    return output.ok() or "wrong number of arguments" not in _first_error(output.node())


def query_of(path: tuple[str, ...]) -> str:
    """Convert a path into a Rego query such as `data["aip"]["decision"]`, which is safe for any characters."""
    return "data" + "".join(f"[{json.dumps(part)}]" for part in path)


def _first_error(errors: Any) -> str:
    """Return the message of the first error in a `regopy.Node` that lists errors."""
    # `Node.value` refuses the node of a message, so this asks the C function behind it.
    message = importlib.import_module("regopy.rego_shared").rego_node_value(errors.at(0).at(0)._impl)
    if message.startswith(f'{RAISE}: time: invalid duration "rego-cpp '):
        return str(message.split('"')[1])  # A check of `rewriting.py` has failed.
    return " ".join(message.split())[:ERROR_CHARS_MAX]


def _described(report: str, program: _Program) -> str:
    """Return the first error of rego-cpp's report as one line, with its file and line if the report has them."""
    if (first := _ERROR.search(report)) is None:
        return " ".join(report.split())[:ERROR_CHARS_MAX]
    message = " ".join(report[first.end() :][: int(first["size"])].split())[:ERROR_CHARS_MAX]
    if first["file"] not in program.texts:
        return f"the policy: {message}"
    line = program.texts[first["file"]].encode().count(b"\n", 0, int(first["offset"] or 0)) + 1
    return f"{first['file']}:{line}: {message}"
