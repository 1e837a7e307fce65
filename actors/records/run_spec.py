"""The specification of a run: all that its process needs to start or restart, stored beside its journal."""

from __future__ import annotations

import hashlib
import os
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from aip.base.ids import KEY, SERVED_BY, WELL_KNOWN, served_key, stored_key
from aip.base.system import user_name
from aip.base.system.private_file import sync_folder
from aip.errors import Corrupt, NotFound, UsageError
from aip.governance.projects import Demand, Role
from aip.orchestration.stored_runs import SPEC_FILE
from aip.runtime import codec
from aip.runtime.service_limits import MessageLimits
from aip.storage import stores
from aip.storage.at_rest import read_file, write_file
from aip.storage.settings import Home

from .old_releases import OldRelease
from .pool import PoolSpec

if TYPE_CHECKING:
    from aip.orchestration.plan import Plan

FAMILY_CHARS = 12  # The ids of a run and its descendants begin with the same timestamp, which is this long.


class PoolUse(msgspec.Struct, frozen=True):
    """A pool that a run uses, with the manifests of its types and the addresses that need a dedicated process."""

    spec: PoolSpec
    manifests: dict[str, dict[str, Any]]
    dedicated: tuple[str, ...] = ()
    warm: tuple[str, ...] = ()  # The agents that start with the run: `replicas.min` of each.


class Submitter(msgspec.Struct, frozen=True):
    """The person who submitted a run through a gateway, or whom `by` names. The run's messages carry their credentials."""

    person: str
    # The role of the access key that submitted the run. If empty, the person's role in the project is looked up for each task
    # attempt.
    role: str = ""
    attributes: dict[str, Any] = {}
    may: tuple[str, ...] = ()  # The capabilities that the access key is limited to. Empty allows all.


class Rehearsal(msgspec.Struct, frozen=True):
    """The settings of a run that rehearses new code on recorded cases. See `aip/client/deployment/rehearsal.py`."""

    cases: list[str]  # The ids of the recorded transcripts on which the new code is tried.
    versions: dict[str, RunSpec]  # Maps "rehearsed" to the new code's spec, and "control" to the old code's.
    config: dict[str, Any]  # The configuration of the policy that judges the rehearsed calls.
    has_new_rules: bool
    rules_only: bool  # If set, no model is called: its recorded answers are replayed.
    view: dict[str, Any]  # The data that the run's status shows under `rehearsal`.
    allows_side_effects: bool = False  # If set, the plan's code runs without a sandbox.
    unread: list[str] = []  # The transcripts that are skipped because the submitter may not read them.
    keeps_policy: bool = False  # Whether `config` equals the active policy's configuration.


class OnTrial(msgspec.Struct, frozen=True):
    """An update of a service that may be rolled back (`root/update_watch.py`)."""

    before: RunSpec
    since_s: float
    # Maps each agent's name to its counts of (turns, failures, rejected requests) before the service was updated.
    baseline: dict[str, tuple[int, int, int]]
    failing: Rollback | None = None  # The verdict against the update, which waits for a person.


class Rollback(msgspec.Struct, frozen=True):
    """Records why an update counts as failing: how many of an agent's turns failed, and the cause."""

    since_s: float  # The time of the update.
    at_s: float
    agent: str
    turns: int
    failures: int
    cause: str

    def __str__(self) -> str:
        return f"{self.failures} of {self.turns} turns of {self.agent} failed ({self.cause})"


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
    rank_by: str = "measured"  # Tasks on the longest path start first, by "measured" time or by "hops".
    project: str = ""  # The run's project, or "" for the default project.
    demand: Demand = Demand()  # The resources that count against the project's quota while the run is active.
    plan: str = ""  # The plan's name, for kill orders on all its runs.
    code_from: str = ""  # The source folder of the run's code, or "" if it came through a gateway.
    # Maps each agent type to the older versions of it that this run used before its code was updated. Serialised as `elders`.
    predecessors: dict[str, list[str]] = msgspec.field(default_factory=dict, name="elders")
    submitter: Submitter | None = None  # None means a person at the command line.
    serves: tuple[str, ...] = ()  # The plan's agents that are called from outside (`runs/service.py`).
    # For an updated service, this maps each agent's name to its previous types, newest first.
    earlier: dict[str, list[str]] = {}
    updated_by: str = ""
    untrusted: str = ""  # The parent plan's setting for calls made after reading untrusted data.
    # A service's schedules, as pairs of an encoded `Schedule` and the spec of the runs that it starts. The spec is None if the
    # schedule fires a trigger instead. `triggers` holds each `Trigger` as a dict.
    schedules: list[tuple[bytes, RunSpec | None]] = []
    triggers: tuple[dict[str, Any], ...] = ()
    after_tasks: str = ""  # For a child run, the label `AFTER_TASKS` of its parent's task.
    chat_approvals: str = "blocking"
    bundle: str = ""  # The digest of the run's code folder.
    rehearsal: Rehearsal | None = None
    on_trial: OnTrial | None = None
    rollback: Rollback | None = None  # The most recent rollback.
    rolls_back: bool = False  # Whether a failing update to this version is rolled back without a person.
    # A change of the code retries the failed messages of at most this age. 0 leaves them to a person.
    retry_after_update_s: float = 0.0
    release: str = ""  # The id of the application's release that has deployed this service.
    # The times of the first and of the latest change of a service's code. Work that has diverged between them is tried again.
    changed_s: tuple[float, float] | None = None
    # The earlier releases on which some messages finish. In a submitted update, this is the release that it replaces.
    old_releases: tuple[OldRelease, ...] = ()
    state_shapes: dict[str, str] = {}  # As in `OldRelease`. They are known only if an update has needed them.
    rules: bytes | msgspec.UnsetType = msgspec.UNSET  # The encoded `PlanRules`, if the plan has any.
    # The runs, messages and schedule firings that caused this run, the most direct cause first.
    causes: tuple[str, ...] = ()
    service: str = ""  # The run of the service whose schedule has started this run.
    # The encoded rules of the parent or of `service` when this run began. They apply once that run has been removed.
    outer_rules: bytes = b""
    message_limits: dict[str, MessageLimits] = {}  # By the name of each agent of a service that has some.
    scheduled_at: str = (
        ""  # The planned time as RFC 3339, if a schedule has started this run or its ancestor.
    )
    priority: str = ""  # For a child run, the priority of its parent's task.

    @property
    def parent(self) -> str:
        """The run whose task has started this run, or ""."""
        parent = self.idempotency_key.partition("\0")[0]
        return parent if self.submitted_by == f"run/{parent}" else ""

    def manifests(self) -> dict[str, dict[str, Any]]:
        """Return each agent's manifest, by the agent's name in the plan."""
        by_type = {kind: manifest for pool in self.pools for kind, manifest in pool.manifests.items()}
        return {name: by_type[kind] for name, kind in self.types.items()}

    def folders(self) -> dict[str, str]:
        """Return {agent name: address} for the built-in agents that serve the plan's `knowledge` and `skills` folders."""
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
        """Return the vendor's name for each model, by the model's name in the plan."""
        configs = {kind: config for pool in self.pools for kind, config in pool.spec.configs.items()}
        return {
            name.removeprefix("models."): str(configs[kind]["model"])
            for name, kind in self.types.items()
            if name.startswith("models.") and "model" in configs.get(kind, {})
        }


# Build the decoder at import: msgspec crashes if two threads decode a type for the first time at once.
_decode_spec = msgspec.msgpack.Decoder(RunSpec).decode


def folder(home: Home, run: str) -> Path:
    return home.runs / run


def write_spec(home: Home, spec: RunSpec, *more: RunSpec) -> None:
    """Write run specifications to disk, atomically and durably."""
    from aip.compute.bundle import mark_used  # Imported late: clients that only read runs do not need it.

    for run_spec in (spec, *more):
        mark_used(home.code / run_spec.bundle)
        place = folder(home, run_spec.run)
        place.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(place / SPEC_FILE, msgspec.msgpack.encode(run_spec))
    sync_folder(home.runs)


def read_spec(home: Home, run: str) -> RunSpec:
    try:
        return _decode_spec(read_file(folder(home, run) / SPEC_FILE))
    except FileNotFoundError:
        raise NotFound(f"there is no run {run!r}", hint="see `aip run list`") from None
    except msgspec.DecodeError as error:
        raise Corrupt(
            f"cannot decode the run specification {folder(home, run) / SPEC_FILE}: {error}"
        ) from None


def spec_version(home: Home, run: str) -> tuple[int, int]:
    """Return a value that changes whenever the specification is written, for invalidating caches."""
    try:
        status = os.stat(f"{home.root}/{stores.RUNS.relative()}/{run}/{SPEC_FILE}")  # A `Path` is slower.
    except OSError, ValueError:
        return 0, 0  # The file is missing or unreadable, which `read_spec` will report to the caller.
    return status.st_ino, status.st_mtime_ns


class Ownership(msgspec.Struct, frozen=True):
    """The fields of a `RunSpec` that say who submitted the run, and how much of its project's quota it needs."""

    submitted_by: str
    submitted_at: float
    idempotency_key: str = ""
    project: str = ""
    demand: Demand = Demand()
    serves: tuple[str, ...] = ()


_decode_ownership = msgspec.msgpack.Decoder(Ownership).decode


def ownership(home: Home, run: str) -> Ownership:
    """Read who owns a run and how much quota it needs. Raises `NotFound`."""
    if not KEY.match(run):
        raise NotFound(f"there is no run {run!r}", hint="see `aip run list`")
    try:
        return _decode_ownership(read_file(folder(home, run) / SPEC_FILE))
    except FileNotFoundError:
        raise NotFound(f"there is no run {run!r}", hint="see `aip run list`") from None


def submitter_of(home: Home, spec: RunSpec) -> Submitter | None:
    """Return the person who submitted a run, or None if it was submitted at the command line.

    Older AIP versions stored no submitter for a project's runs. Only operators could submit those runs, so the operator role is
    assumed.
    """
    if spec.submitter is not None or not spec.project:
        return spec.submitter
    return Submitter(requester_of(home, spec), str(Role.OPERATOR))


def for_named_person(spec: RunSpec) -> RunSpec:
    """Let a workflow that a local account submits in another person's name work for that person, as an operator."""
    person = f"user:{spec.submitted_by.removeprefix('user:')}"
    if spec.serves or person == f"user:{user_name()}":
        return spec
    return msgspec.structs.replace(spec, submitter=Submitter(person, str(Role.OPERATOR)))


def requester_of(home: Home, spec: RunSpec) -> str:
    """Return the `submitted_by` of a run, or for a child run that of its outermost ancestor. Raises `NotFound`."""
    by = spec.submitted_by
    while by.startswith("run/"):
        by = ownership(home, by.removeprefix("run/")).submitted_by
    return by


def plans_of(spec: RunSpec, name: str) -> list[str]:
    """Return the plans whose kill orders apply to a run: its own plan `name`, and any plan that the run rehearses."""
    return [name, *([spec.rehearsal.versions["rehearsed"].plan] if spec.rehearsal else ())]


def plan_name(spec: RunSpec) -> str:
    """Return the plan's name, parsing the plan if an old specification (such as a schedule's) lacks it."""
    if spec.plan:
        return spec.plan
    from aip.migrations.plans import stored_plan  # Imported late: the import is slow and rarely needed.

    return stored_plan(spec.plan_source, spec.plan_file).name


def address_of(kind: str, run: str, agent: str, replica: int) -> str:
    """Return the address of an agent's replica. It includes the run id, so runs do not share agents."""
    return f"{kind}/{run}.{agent}.{replica}"


class Addresses:
    """The addresses of a run's agents, by their names in its plan."""

    def __init__(self, spec: RunSpec, plan: Plan) -> None:
        self._spec = spec
        self._plan = plan

    def served(self, agent: str, key: str) -> str:
        """Return the address of the instance `key` of a service's `agent`. Raises `UsageError` if `key` is too long."""
        return f"{self._spec.types[agent]}/{served_key(self._spec.run, agent, key)}"

    def of(self, agent: str, replica: int = 0) -> str:
        kind, key = self._spec.types[agent], self._keys.get(agent)
        return address_of(kind, self._spec.run, agent, replica) if key is None else f"{kind}/{key}"

    @cached_property
    def _keys(self) -> dict[str, str]:
        has_keys = any(agent.key is not None for agent in self._plan.agents.values())
        return keys_of(self._plan, codec.decode(codec.identity(self._spec.inputs))) if has_keys else {}


def keys_of(plan: Plan, inputs: Any) -> dict[str, str]:
    """Evaluate the keys of the agents that all runs share. Raises `UsageError` and `ExpressionFailed`."""
    keys = {}
    for name, agent in plan.agents.items():
        if agent.key is not None:
            value = agent.key.evaluate({"inputs": inputs})
            is_name = isinstance(value, int | str) and not isinstance(value, bool)
            try:
                keys[name] = stored_key(
                    "memory" if agent.use == WELL_KNOWN["memory"] else "", str(value) if is_name else ""
                )
            except UsageError as error:
                raise UsageError(
                    f"invalid key: agents.{name}.key: {error.message}", hint=error.hint
                ) from None
    return keys


def copy_for_run(
    template: RunSpec,
    of: RunSpec,
    run: str,
    inputs: Any,
    *,
    by: str,
    key: str,
    causes: tuple[str, ...],
    now: float,
) -> RunSpec:
    """Return the specification of a run that a task or a schedule starts from `template`, for the project and person of `of`."""
    return msgspec.structs.replace(
        template,
        run=run,
        inputs=codec.encode_record(inputs),
        pools=[renamed(use, template.run, run) for use in template.pools],
        submitted_by=by,
        submitted_at=now,
        idempotency_key=key,
        causes=causes,
        project=of.project,
        submitter=of.submitter,
        scheduled_at=of.scheduled_at,
    )


def renamed(use: PoolUse, old: str, new: str) -> PoolUse:
    """Return `use` with the run id `old` replaced by `new` in its addresses."""

    def moved(addresses: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(address.replace(f"/{old}.", f"/{new}.", 1) for address in addresses)

    return msgspec.structs.replace(use, dedicated=moved(use.dedicated), warm=moved(use.warm))


def child_id(parent: str, key: str) -> str:
    """Return the id of the child run that `key` identifies within the run `parent`: the parent's timestamp, then a hash."""
    alphabet = "0123456789abcdefghjkmnpqrstvwxyz"
    number = int.from_bytes(hashlib.sha256(f"{parent}\0{key}".encode()).digest()[:8], "big")
    digits = "".join(alphabet[number >> 5 * place & 31] for place in range(8))
    return parent[:FAMILY_CHARS] + digits


def child_numbers(home: Home, parent: str, key: str, attempts: int) -> list[int]:
    """Return the numbers of the stored child runs under a task's idempotency key, ascending. A child's key is `KEY#NUMBER`.

    A child has the number of the attempt that began it, of which the task has `attempts`, or the number after its predecessor.
    """
    numbers, number = list[int](), 1
    while number <= attempts or number - 1 in numbers:
        if folder(home, child_id(parent, f"{key}#{number}")).is_dir():
            numbers.append(number)
        number += 1
    return numbers
