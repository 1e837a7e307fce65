"""The server behind OPA's REST API: its versioned modules and data, the engine's thread, and tracking of the active policy.

`Server` holds one version of all modules and data, which come from two sources:

    source        content
    bundle        the active policy; as in OPA, clients cannot write under the bundle's root paths
    clients       modules and data that clients put under any other path; kept in memory, and lost when the process exits

Guaranteed: a change is compiled first, and then takes effect atomically. Each query is answered from one version. The answer
names the bundle's revision if the client requests `provenance`. Every size and count has a limit, and exceeding one gives an
error that names the limit.

Limitation: a long evaluation cannot be interrupted. Its request ends at a deadline, but the evaluation continues in the
engine's thread, and later requests wait. So any client that may write policies can stall this server. That is why every request
needs a token.

`EngineThread` runs the `Server` in one thread. Objects of the Rego engine, regorus, may be used only by the thread that
created them. So results leave that thread as plain values. Errors lose their tracebacks, whose frames would keep those objects
alive.

`PolicyFollower` reads the active policy in AIP_HOME, or the shipped policy if none was ever activated. It polls once a second,
with one `stat`. It reads and verifies a new policy in a thread, and then switches the server to that policy atomically.

Cells decide with rego-cpp, and this server with regorus. So it serves a policy only if both engines decide alike on `COMPARED`
generated inputs. That does not guarantee that they agree on every input.

A new policy cannot be served if the engines disagree, if its signature is invalid, or if clients wrote data at its paths.
`follow` then raises the error, and the hosting process stops the server. So an outdated policy is served only until the next poll
has read and compared the new one.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from ...base.shield import shield
from ...governance.policy import bundle as bundles, rollout
from ...governance.policy.bundle import BUNDLE_BYTES_MAX, MODULE_BYTES_MAX, Bundle
from ...governance.policy.decision import (
    DECISION_PATH,
    BundleRejected,
    denial,
    format_decision,
    read_decision,
    same_decision,
)
from ...governance.policy.engine import decide, path_of
from ...governance.policy.input_generator import generate
from ...governance.policy.load_gate import ready_engine
from ...storage.settings import VERSION, Home
from .compiler import Compile, Regorus, Rules, Syntax
from .document import DEPTH_MAX, MISSING, DataPath, get, patch, put, remove, too_deep
from .errors import INTERNAL, Problem, Rejected, invalid, not_found
from .partial_evaluation import DEFAULT_UNKNOWNS, partial_result

POLICIES_MAX = 1_000  # The maximum number of policies that clients may add, besides the bundle's.
QUERY_CHARS_MAX = 2**20  # The limit is high, since a bulk query contains its inputs as text.
ID_CHARS_MAX = 512
UNKNOWNS_MAX = 100
API_USAGE = "api_usage_warning"
# The time limit of a request, including queueing. A decision takes a millisecond, a compilation a second.
DEADLINE_S = 10.0
PENDING_MAX = 256  # The maximum number of requests queued for the engine's thread. More would only time out.
# The interval between polls for a new policy. Cells poll ten times as often, since they enforce the policy on every message.
# This API can afford the delay, since its clients can ask which policy revision produced an answer.
LOOK_EVERY_S = 1.0
COMPARED = 250  # The number of inputs on which the engines are compared. They take about a second.

OnDecision = Callable[[dict[str, Any]], Awaitable[None]]


@dataclass(frozen=True)
class State:
    """One version of the server's modules, data and engine."""

    bundle: Bundle | None
    modules: Mapping[str, str]  # The modules that clients have added.
    data: Mapping[str, Any]  # The complete document, with the bundle's and the clients' data.
    rules: Rules


class Server:
    """The policies and data behind the routes of `app`. It takes and returns plain values, and raises `Rejected`."""

    def __init__(self, bundle: Bundle | None, labels: Mapping[str, str], compile: Compile = Regorus) -> None:
        self._compile = compile
        self.labels = {"version": VERSION, **labels}
        self._state = self._made(bundle, {}, dict(bundle.data) if bundle else {})

    @property
    def revision(self) -> str:
        return self._state.bundle.revision if self._state.bundle else ""

    def activate(self, bundle: Bundle) -> None:
        """Switch to another policy bundle. Raise `Rejected` if it conflicts with modules or data that clients have written."""
        state = self._state
        data: Mapping[str, Any] = state.data
        for root in state.bundle.roots if state.bundle else ():
            if get(data, _parts(root)) is not MISSING:
                data = remove(data, _parts(root))
        for root in bundle.roots:
            value = get(bundle.data, _parts(root))
            if value is not MISSING:
                data = put(data, _parts(root), value)
        self._state = self._made(bundle, state.modules, data)

    # Queries

    def value(self, path: DataPath, input: Any) -> Any:
        """Return the value of `data.<path>`, or `UNDEFINED`."""
        return self._state.rules.value(path, input)

    def solutions(self, query: Any, input: Any) -> list[dict[str, Any]]:
        return self._state.rules.solutions(_query(query), input)

    def compiled(self, query: Any, input: Any, unknowns: Any) -> dict[str, Any]:
        unknowns = list(DEFAULT_UNKNOWNS) if unknowns is None else unknowns
        if not isinstance(unknowns, list) or len(unknowns) > UNKNOWNS_MAX or not all(map(_is_path, unknowns)):
            raise invalid('unknowns must be a list of references such as "input" or "data.users"')
        return partial_result(self._state.rules, self._state.rules.parsed(_query(query)), input, unknowns)

    # Policies

    def policies(self) -> list[dict[str, Any]]:
        return [
            _described(module, self._state.rules.modules[module.name]) for module in self._state.rules.syntax
        ]

    def policy(self, name: str) -> dict[str, Any]:
        for module in self._state.rules.syntax:
            if module.name == name:
                return _described(module, self._state.rules.modules[name])
        raise not_found(f'policy id "{name}"')

    def put_policy(self, name: str, text: str) -> None:
        if not name or len(name) > ID_CHARS_MAX:
            raise invalid(f"a policy id must have 1 to {ID_CHARS_MAX} characters")
        if len(text.encode()) > MODULE_BYTES_MAX:
            raise invalid(f"the policy is too large: it may have at most {MODULE_BYTES_MAX} bytes")
        if not text.strip():
            raise invalid("empty module")
        self._refuse_bundled(name)
        modules = {**self._state.modules, name: text}
        if len(modules) > POLICIES_MAX:
            raise invalid(f"cannot store more than {POLICIES_MAX} policies")
        state = self._made(self._state.bundle, modules, self._state.data)
        for module in state.rules.syntax:
            if module.name == name:
                self._refuse_owned(module.package)
        self._state = state

    def delete_policy(self, name: str) -> None:
        self.policy(name)
        self._refuse_bundled(name)
        modules = {key: text for key, text in self._state.modules.items() if key != name}
        self._state = self._made(self._state.bundle, modules, self._state.data)

    # Data

    def has_data(self, path: DataPath) -> bool:
        return get(self._state.data, path) is not MISSING

    def put_data(self, path: DataPath, value: Any) -> None:
        self._write(path, put(self._state.data, path, value))

    def patch_data(self, path: DataPath, patches: Any) -> None:
        data = patch(self._state.data, path, patches)
        for operation in patches:
            self._refuse_owned((*path, *_parts(operation["path"])))
        self._write(path, data, owned_below=True)

    def delete_data(self, path: DataPath) -> None:
        self._write(path, remove(self._state.data, path))

    def _write(self, path: DataPath, data: Mapping[str, Any], *, owned_below: bool = False) -> None:
        if not owned_below:
            self._refuse_owned(path)
        if too_deep(data):
            raise invalid(f"data is nested more than {DEPTH_MAX} deep")
        if len(json.dumps(data)) > BUNDLE_BYTES_MAX:
            raise invalid(f"the data is too large: in total it may have at most {BUNDLE_BYTES_MAX} bytes")
        self._state = self._made(self._state.bundle, self._state.modules, data)

    # Server information

    def provenance(self) -> dict[str, Any]:
        info: dict[str, Any] = {
            "version": VERSION,
            "build_commit": "",
            "build_timestamp": "",
            "build_hostname": "",
        }
        if self._state.bundle:
            info["bundles"] = {"aip": {"revision": self.revision}}
        return info

    def config(self) -> dict[str, Any]:
        return {
            "labels": dict(self.labels),
            "default_decision": "/aip/decision",
            "default_authorization_decision": "/aip/decision",
        }

    def status(self) -> dict[str, Any]:
        info: dict[str, Any] = {"labels": dict(self.labels)}
        if self._state.bundle:
            info["bundles"] = {"aip": {"name": "aip", "active_revision": self.revision}}
        return info

    def _made(self, bundle: Bundle | None, modules: Mapping[str, str], data: Mapping[str, Any]) -> State:
        served = {module.path: module.text for module in bundle.served} if bundle else {}
        return State(bundle, modules, data, self._compile({**served, **modules}, data))

    def _refuse_bundled(self, name: str) -> None:
        bundle = self._state.bundle
        if bundle and any(module.path == name for module in bundle.served):
            raise invalid(f'policy {name} is owned by bundle "aip"')

    def _refuse_owned(self, path: DataPath) -> None:
        """Refuse a write to a path that the bundle owns. Only a new bundle can change those paths."""
        for root in self._state.bundle.roots if self._state.bundle else ():
            owned = _parts(root)
            shorter = min(len(owned), len(path))
            if owned[:shorter] == path[:shorter]:
                raise invalid(f'path {"/".join(path)} is owned by bundle "aip"')


def _parts(path: str) -> DataPath:
    return tuple(part for part in path.split("/") if part)


def _query(query: Any) -> str:
    if not isinstance(query, str) or not query.strip():
        raise invalid("missing required 'query' value")
    if len(query) > QUERY_CHARS_MAX:
        raise invalid(f"the query is too long: it may have at most {QUERY_CHARS_MAX} characters")
    return query


def _is_path(text: Any) -> bool:
    return isinstance(text, str) and text.split(".")[0] in ("input", "data") and all(text.split("."))


def _described(module: Syntax, text: str) -> dict[str, Any]:
    """Describe a policy module in OPA's format, given its source `text`. The `ast` has only the package and rule names."""
    path = [{"type": "var", "value": "data"}, *({"type": "string", "value": part} for part in module.package)]
    rules = [{"head": {"name": name}} for name in module.rule_names()]
    return {"id": module.name, "raw": text, "ast": {"package": {"path": path}, "rules": rules}}


# The engine's thread -------------------------------------------------------------------------------------------------------


class EngineThread:
    """Runs all calls of the `Server` in one dedicated thread."""

    def __init__(self, make: Callable[[], Server], clock_ns: Callable[[], int]) -> None:
        """`make` creates the server. It is called once, in the dedicated thread."""
        self._make = make
        self._clock_ns = clock_ns
        self._thread = ThreadPoolExecutor(1, "opa")
        self._server: Server | None = None
        self.pending = 0
        self.spent_ns = 0

    async def run(self, act: Callable[[Server], Any]) -> Any:
        """Call `act` in the thread and return its result. Raise `Rejected` if the queue is full or the deadline passes."""
        if self.pending >= PENDING_MAX:
            raise Rejected(503, INTERNAL, f"more than {PENDING_MAX} requests wait")
        self.pending += 1
        begun = self._clock_ns()
        work = asyncio.get_running_loop().run_in_executor(self._thread, self._call, act)
        work.add_done_callback(self._done)
        try:
            value, error = await asyncio.wait_for(shield(work), DEADLINE_S)
        except TimeoutError:
            raise Rejected(503, INTERNAL, f"not answered within {DEADLINE_S:.0f} s") from None
        finally:
            self.spent_ns += self._clock_ns() - begun
        if error is not None:
            raise error
        return value

    def _call(self, act: Callable[[Server], Any]) -> tuple[Any, Rejected | None]:
        """Return the result or the error of `act`. The traceback is dropped, since its frames reference the engine."""
        try:
            if self._server is None:
                self._server = self._make()
            return act(self._server), None
        except BaseException as error:  # noqa: BLE001 - a panic of the engine is no Exception, and must not end the thread.
            return None, to_rejected(error)

    def _done(self, _: object) -> None:
        # Decrement here and not at the deadline, since a timed-out evaluation still uses the thread.
        self.pending -= 1

    async def close(self) -> None:
        """Free the engine in the thread that made it."""
        freed = asyncio.get_running_loop().run_in_executor(self._thread, self._free)
        # If an evaluation still blocks the thread, give up and leave the engine unfreed.
        with suppress(TimeoutError):
            await asyncio.wait_for(freed, DEADLINE_S)
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _free(self) -> None:
        self._server = None


def to_rejected(error: BaseException) -> Rejected:
    """Convert an error to a `Rejected` that holds no reference to the frames that raised it."""
    if isinstance(error, Rejected):
        rejected = Rejected(error.status, error.opa_code, error.message, error.problems)
    else:
        problem = Problem("internal_error", f"{type(error).__name__}: {error}"[:500])
        rejected = Rejected(500, INTERNAL, "the request could not be served", [problem])
    rest: BaseException | None = error
    while rest is not None:
        rest.__traceback__ = None
        rest = rest.__cause__ or rest.__context__
    return rejected


# The policy in force -------------------------------------------------------------------------------------------------------


def refuse_disagreement(bundle: Bundle) -> None:
    """Raise `BundleRejected` if this server would decide a generated input differently from the cells."""
    engine = ready_engine(bundle)
    rules = Regorus({module.path: module.text for module in bundle.served}, bundle.data)
    for document in islice(generate(bundle, 1), COMPARED):
        try:
            value = rules.value(path_of(DECISION_PATH), document)
            served = read_decision(value, bundle.revision, bundle.place_of, id="", engine="regorus")
        except Rejected as error:
            served = denial(error.message, id="", engine="regorus")
        if not same_decision(served, enforced := decide(engine, document, id="")):
            raise BundleRejected(
                f"OPA's API cannot serve {bundle.revision}, since its engine (regorus) decides differently from the platform's: "
                f"{format_decision(served)} instead of {format_decision(enforced)}",
                hint="`aip policy explain` shows the platform's decision for the input in this error's details",
                input=document,
            )


class PolicyFollower:
    """Keeps the API server on the data directory's active policy. Create the server with `server`, and run `follow` as a task."""

    def __init__(self, home: Home, labels: Mapping[str, str]) -> None:
        self._home = home
        self._labels = labels
        self._stamp = self._stamped()
        self.bundle = self._read()

    def server(self) -> Server:
        return Server(self.bundle, self._labels)

    async def follow(self, engine: EngineThread) -> None:
        """Activate each new policy until cancelled. Raise if a new policy cannot be served."""
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            stamp = self._stamped()
            if stamp != self._stamp:
                bundle = await asyncio.to_thread(self._read)
                await engine.run(partial(Server.activate, bundle=bundle))
                self.bundle, self._stamp = bundle, stamp

    def _read(self) -> Bundle:
        place = rollout.folder(self._home)
        version = rollout.load_versions(place).active
        if version is None:
            bundle = bundles.read(rollout.shipped())
        else:
            bundle = rollout.load_bundle(place, version, rollout.trusted_keys(self._home))
        refuse_disagreement(bundle)
        return bundle

    def _stamped(self) -> tuple[int, int] | None:
        try:
            info = (rollout.folder(self._home) / rollout.VERSIONS).stat()
        except FileNotFoundError:
            return None
        return info.st_mtime_ns, info.st_ino
