"""The specification of a run: all that its process needs to start or restart, stored beside its journal."""

from __future__ import annotations

import hashlib
import os
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from aip.base.ids import KEY, SERVED_BY, key_of, served_key
from aip.base.system.private_file import sync_folder
from aip.errors import Corrupt, NotFound, UsageError
from aip.governance.projects import Demand, Role
from aip.orchestration.stored_runs import SPEC_FILE
from aip.storage import stores
from aip.storage.at_rest import read_file, write_file
from aip.storage.settings import DEFAULT_LIMITS, Home

from .pool import PoolSpec

if TYPE_CHECKING:
    from aip.orchestration.plan import Plan


class PoolUse(msgspec.Struct, frozen=True):
    """A pool that the run's agents use, the manifests of its types, and addresses that need a process of their own."""

    spec: PoolSpec
    manifests: dict[str, dict[str, Any]]
    dedicated: tuple[str, ...] = ()
    warm: tuple[str, ...] = ()  # Agents that run from the beginning: `replicas.min` of each.


class Submitter(msgspec.Struct, frozen=True):
    """The person behind a run that came through a gateway, for the credentials of its messages."""

    person: str
    role: str = ""  # The role of their access key; "": their role in the project, looked up for each attempt.
    attributes: dict[str, Any] = {}
    may: tuple[str, ...] = ()  # Capabilities to which their key is limited; empty: all.


class Rehearsal(msgspec.Struct, frozen=True):
    """See `aip/client/deployment/rehearsal.py`."""

    cases: list[str]  # Ids of transcripts.
    versions: dict[str, RunSpec]  # `rehearsed`, and `control` before it.
    config: dict[str, Any]  # Of the policy that judges the rehearsed calls.
    has_new_rules: bool
    rules_only: bool  # Models answer from the record too.
    view: dict[str, Any]  # `rehearsal` in the view of its run.
    allows_side_effects: bool = False  # The plan's code runs in no sandbox.
    unread: list[str] = []  # Cases that its submitter may not read, and that are not rehearsed.
    keeps_policy: bool = False  # Only the plan's own rules are new.


class OnTrial(msgspec.Struct, frozen=True):
    """An update of a service that may be rolled back (`root/update_watch.py`)."""

    before: RunSpec
    since_s: float
    # By agent: the turns, failures and rejected requests of the version before.
    baseline: dict[str, tuple[int, int, int]]


class Rollback(msgspec.Struct, frozen=True):
    """The reason why an update was rolled back: so much of an agent's work has failed."""

    since_s: float  # Of the update.
    at_s: float
    agent: str
    turns: int
    failures: int
    cause: str

    def __str__(self) -> str:
        return f"the update was rolled back: {self.failures} of {self.turns} turns of {self.agent} failed ({self.cause})"


class RunSpec(msgspec.Struct, frozen=True):
    run: str
    plan_source: bytes
    plan_file: str
    inputs: bytes  # MessagePack of the checked inputs.
    types: dict[str, str]  # the plan's agent name -> type@digest
    pools: list[PoolUse]
    submitted_by: str
    submitted_at: float
    idempotency_key: str = ""
    plans: dict[str, RunSpec] = {}  # Other plans that its tasks run, by the path in the plan.
    budget: dict[str, int] = {}  # The budget from the parent run; the limits of the plan apply too.
    rank_by: str = "measured"  # How ready tasks are ordered: by measured time, or by "hops".
    project: str = ""  # The project; "" for the home's own.
    demand: Demand = Demand()  # Counts against the project's quota while the run is active.
    plan: str = ""  # The plan's name, for kill orders on all its runs.
    code_from: str = ""  # The folder of its code; "" if it came through a gateway.
    # By type, the older versions that its agents had before the run got newer code. Stored as `elders`.
    predecessors: dict[str, list[str]] = msgspec.field(default_factory=dict, name="elders")
    submitter: Submitter | None = None  # None: a person at the command line.
    serves: tuple[str, ...] = ()  # The plan's agents that are called from outside (`runs/service.py`).
    # Of a service that was updated: the older types of each agent by its name, newest first; and the person who did it last.
    earlier: dict[str, list[str]] = {}
    updated_by: str = ""
    untrusted: str = ""  # The setting of the parent run's plan, which holds for this one too.
    # Of a service: each encoded `Schedule` with its template, which a trigger lacks; and the fields of each `Trigger`.
    schedules: list[tuple[bytes, RunSpec | None]] = []
    triggers: tuple[dict[str, Any], ...] = ()
    chat_approvals: str = "blocking"
    bundle: str = ""  # The digest of its folder.
    rehearsal: Rehearsal | None = None
    on_trial: OnTrial | None = None
    rollback: Rollback | None = None  # The last one.
    rules: bytes | msgspec.UnsetType = msgspec.UNSET  # The encoded `PlanRules`, if the plan has any.
    causes: tuple[str, ...] = ()  # The runs, messages and firings that have started it, the nearest first.

    def manifests(self) -> dict[str, dict[str, Any]]:
        """The manifest of each agent, by its name in the plan."""
        known = {kind: manifest for pool in self.pools for kind, manifest in pool.manifests.items()}
        return {name: known[kind] for name, kind in self.types.items()}

    def folders(self) -> dict[str, str]:
        """The addresses of the agents that serve `knowledge` and `skills`, by their names, which the plan's text lacks."""
        kinds = {
            kind
            for use in self.pools
            for kind, entry in use.spec.types.items()
            if entry in SERVED_BY.values()
        }
        return {
            name: address_of(kind, self.run, name, 0) for name, kind in self.types.items() if kind in kinds
        }

    def models(self) -> dict[str, str]:
        """The vendor's name of each model, by its name in the plan."""
        configs = {kind: config for pool in self.pools for kind, config in pool.spec.configs.items()}
        return {
            name.removeprefix("models."): str(configs[kind]["model"])
            for name, kind in self.types.items()
            if name.startswith("models.") and "model" in configs.get(kind, {})
        }


# Made with the module: msgspec crashes where two threads decode a type for the first time.
_decode_spec = msgspec.msgpack.Decoder(RunSpec).decode


def folder(home: Home, run: str) -> Path:
    return home.runs / run


def write_spec(home: Home, spec: RunSpec, *more: RunSpec) -> None:
    """Write whole specifications, durably."""
    from aip.compute.bundle import mark_used  # Clients that only read runs do without it.

    for one in (spec, *more):
        mark_used(home.code / one.bundle)
        place = folder(home, one.run)
        place.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(place / SPEC_FILE, msgspec.msgpack.encode(one))
    sync_folder(home.runs)


def read_spec(home: Home, run: str) -> RunSpec:
    try:
        return _decode_spec(read_file(folder(home, run) / SPEC_FILE))
    except FileNotFoundError:
        raise NotFound(f"there is no run {run!r}", hint="see `aip run list`") from None
    except msgspec.DecodeError as error:
        raise Corrupt(f"{folder(home, run) / SPEC_FILE}: {error}") from None


def spec_version(home: Home, run: str) -> tuple[int, int]:
    """A value that changes whenever the specification is written, for those who keep a part of it."""
    try:
        found = os.stat(f"{home.root}/{stores.RUNS.relative()}/{run}/{SPEC_FILE}")  # A `Path` is slower.
    except (OSError, ValueError):
        return 0, 0  # `read_spec` has the error.
    return found.st_ino, found.st_mtime_ns


class Ownership(msgspec.Struct, frozen=True):
    """The part of a specification that tells its owner and demand."""

    submitted_by: str
    submitted_at: float
    idempotency_key: str = ""
    project: str = ""
    demand: Demand = Demand()
    serves: tuple[str, ...] = ()


_decode_ownership = msgspec.msgpack.Decoder(Ownership).decode


def ownership(home: Home, run: str) -> Ownership:
    """Read the owner and demand of a run. Raises `NotFound`."""
    if not KEY.match(run):
        raise NotFound(f"there is no run {run!r}", hint="see `aip run list`")
    try:
        return _decode_ownership(read_file(folder(home, run) / SPEC_FILE))
    except FileNotFoundError:
        raise NotFound(f"there is no run {run!r}", hint="see `aip run list`") from None


def submitter_of(home: Home, spec: RunSpec) -> Submitter | None:
    """The person behind a run; None for one at the command line.

    Old specifications of projects do not name them: only operators could submit such runs.
    """
    if spec.submitter is not None or not spec.project:
        return spec.submitter
    by = spec.submitted_by
    while by.startswith("run/"):
        by = ownership(home, by.removeprefix("run/")).submitted_by
    return Submitter(by, str(Role.OPERATOR))


def plans_of(spec: RunSpec, name: str) -> list[str]:
    """The plans whose kill orders cover a run of the plan `name`: for a rehearsal also the one that it tries."""
    return [name, *([spec.rehearsal.versions["rehearsed"].plan] if spec.rehearsal else ())]


def plan_name(spec: RunSpec) -> str:
    """The plan's name. Old specifications lack it, and that of a schedule may be years old."""
    if spec.plan:
        return spec.plan
    from aip.orchestration.parse import parse  # It takes a second, and is rarely needed here.

    return parse(spec.plan_source, spec.plan_file, DEFAULT_LIMITS).name


def address_of(kind: str, run: str, agent: str, replica: int) -> str:
    """The address of a replica. Agents of different runs are different agents."""
    return f"{kind}/{run}.{agent}.{replica}"


class Addresses:
    """The addresses of a run's agents, by their names in its plan."""

    def __init__(self, spec: RunSpec, plan: Plan) -> None:
        self._spec = spec
        self._plan = plan

    def served(self, agent: str, key: str) -> str:
        """The agent for those who call it from outside under this key. Raises `UsageError` for one that is too long."""
        return f"{self._spec.types[agent]}/{served_key(self._spec.run, agent, key)}"

    def of(self, agent: str, replica: int = 0) -> str:
        kind, key = self._spec.types[agent], self._keys.get(agent)
        return address_of(kind, self._spec.run, agent, replica) if key is None else f"{kind}/{key}"

    @cached_property
    def _keys(self) -> dict[str, str]:
        has_keys = any(agent.key is not None for agent in self._plan.agents.values())
        return keys_of(self._plan, msgspec.msgpack.decode(self._spec.inputs)) if has_keys else {}


def keys_of(plan: Plan, inputs: Any) -> dict[str, str]:
    """The keys of the agents that all runs share. Raises `UsageError` and `ExpressionFailed`."""
    found = {}
    for name, agent in plan.agents.items():
        if agent.key is not None:
            value = agent.key.evaluate({"inputs": inputs})
            is_name = isinstance(value, int | str) and not isinstance(value, bool)
            try:
                found[name] = key_of(str(value) if is_name else "")
            except UsageError as error:
                raise UsageError(f"agents.{name}.key is {error.message}", hint=error.hint) from None
    return found


def renamed(use: PoolUse, old: str, new: str) -> PoolUse:
    """The pool with the addresses of another run."""

    def moved(addresses: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(address.replace(f"/{old}.", f"/{new}.", 1) for address in addresses)

    return msgspec.structs.replace(use, dedicated=moved(use.dedicated), warm=moved(use.warm))


def child_id(parent: str, key: str) -> str:
    """The id of a run that another run starts. It is `r-` and 18 digits: the parent's time, then a hash of its id and the key."""
    alphabet = "0123456789abcdefghjkmnpqrstvwxyz"
    number = int.from_bytes(hashlib.sha256(f"{parent}\0{key}".encode()).digest()[:8], "big")
    digits = "".join(alphabet[number >> 5 * place & 31] for place in range(8))
    return parent[:12] + digits
