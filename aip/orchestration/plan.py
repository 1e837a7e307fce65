"""A parsed plan, as frozen values.

`parse` makes these values from plan.yaml and is the only package that knows YAML; `run.RunMachine` executes them. A plan is a
graph of tasks: task b depends on task a if b names a under `needs` or refers to `tasks.a` in an expression. Durations are
seconds, money is an integer of the unit in the name (`usd_micro`), sizes are bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import TYPE_CHECKING, Any

from ..base.ids import ACROSS_RUNS
from ..runtime.backoff import Backoff
from ..runtime.service_limits import MessageLimits
from .expressions.expression import Template

if TYPE_CHECKING:
    from .schedules import Schedule
    from .triggers import Trigger

BID = "bid"  # The capability that an agent needs to take part in auctions.
CREDITS = "credits"  # The unit in which the winner of an auction is paid, unless the plan names dollars.
USD_MICRO = "usd_micro"


class When(StrEnum):
    """The outcomes of its dependencies that allow a task to start (see `ready_queue.release`)."""

    ALL_OK = "all_ok"
    NONE_FAILED = "none_failed"
    ANY_OK = "any_ok"
    ALWAYS = "always"


class Priority(IntEnum):
    """Determines which of two ready tasks starts first. Among tasks of equal priority, the critical path decides."""

    LOW = 0
    NORMAL = 1
    HIGH = 2


class Role(StrEnum):
    """The purpose of a task."""

    WORK = "work"
    UNDO = "undo"  # The task is a `compensate` call.
    CLOSE = "close"  # The task is declared under `finally`.
    BIDS = "bids"  # The task collects the agents' bids for another task, which is auctioned.
    APPROVAL = "approval"  # Asks a person for an approval that a policy requires.


class Isolation(StrEnum):
    """Where an agent runs: in a shared process, in its own process, or in a sandbox."""

    CELL = "cell"
    PROCESS = "process"
    CONTAINER = "container"  # The agent runs in its own sandbox (aip.compute.sandbox).


class OnExceeded(StrEnum):
    PAUSE = "pause"
    FAIL = "fail"
    FINISH_RUNNING = "finish_running"


@dataclass(frozen=True, slots=True)
class Position:
    """A place in a file. Lines and columns count from 1."""

    file: str
    line: int
    column: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line}:{self.column}"


@dataclass(frozen=True, slots=True)
class Retry:
    """A task's retry policy. `attempts` includes the first. `on` names error families: transient, timeout, agent_lost, any."""

    attempts: int = 3
    backoff: Backoff = field(default_factory=Backoff)
    on: frozenset[str] = frozenset({"transient", "timeout", "agent_lost"})


@dataclass(frozen=True, slots=True)
class Defaults:
    """Defaults for tasks that set no value of their own."""

    timeout_s: float | None = None
    retry: Retry = Retry()


@dataclass(frozen=True, slots=True)
class Restart:
    strategy: str = "one_for_one"
    max: int = 5
    within_s: float = 60.0


@dataclass(frozen=True, slots=True)
class AgentSpec:
    name: str
    use: str
    replicas_min: int
    replicas_max: int
    isolation: Isolation
    density: int | None
    cpu: float | None
    memory_bytes: int | None
    runtime_env: Mapping[str, Any]
    restart: Restart
    position: Position
    config: Mapping[str, Any] = field(default_factory=dict)  # Static JSON; secrets by reference only.
    effects: tuple[str, ...] = ()  # The connectors of effects.yaml that the agent may use.
    image: str = ""  # The container image, by digest; "" for a sandbox that uses the host's Python.
    node: str = ""  # The kind of node that the agent runs on; "" for ordinary nodes.
    data: str = ""  # The name of the agent's data folder (`ctx.data_dir`), or "" if it has none.
    # If set, all runs share the agent with this key. If None, each run has its own agent.
    key: Template | None = None
    message_limits: MessageLimits | None = None
    # These lists of a tool server are no part of `config`, which is hashed into its address.
    safe: tuple[str, ...] = ()
    may_repeat: tuple[str, ...] = ()
    priority: str = ""  # The priority of the requests from outside that bring none.


class Method(StrEnum):
    """How several answers become one decision (`vote.py`)."""

    MAJORITY = "majority"
    WEIGHTED = "weighted"
    RANKED = "ranked"
    AUCTION = "auction"  # The lowest bid wins. Only AIP sets this, for tasks with `assign: {mode: market}`.


@dataclass(frozen=True, slots=True)
class Market:
    """A sealed-bid auction among agents for each item of a task (`vote.py`)."""

    bidders: tuple[str, ...]
    max_price: int  # The highest price per item, in `unit`.
    bid_timeout_s: float
    by_reputation: bool = False  # If true, the lowest ratio of price to reputation wins.
    unit: str = CREDITS  # Either `CREDITS` or `USD_MICRO`.


@dataclass(frozen=True, slots=True)
class Vote:
    """The settings of a vote, in which several agents answer the same task independently.

    Each answer is an object with a `vote` field. The task's output is the tally.

    `voters` lists agent names, and each entry is asked once. A plan may give a number of voters instead. One agent's name is
    then repeated that many times, once per replica.

    The task succeeds only if at least `quorum` valid votes arrive. One answer must also get more than the fraction `threshold`
    of the votes (0.5 means a majority).
    """

    voters: tuple[str, ...]
    quorum: int
    threshold: float = 0.5
    method: Method = Method.MAJORITY
    # The weights by voter name; None if the plan sets none, or if the weights come from reputation.
    weights: Mapping[str, int] | None = None
    by_reputation: bool = False
    # The time limit from the first voter's start; later answers do not count.
    deadline_s: float | None = None
    max_price: int = 0  # The highest price in an auction, in `unit`.
    unit: str = CREDITS


@dataclass(frozen=True, slots=True)
class Gate:
    """A question to a person. It is asked only if its task's `if` is true.

    If nobody decides within `expires_s`, the decision in `default` applies.

    If `schema` is set, the question comes from an agent, and the answer is passed to that agent.
    """

    question: Template
    approvers: tuple[str, ...]
    expires_s: float | None
    default: str  # "approve" | "deny"
    schema: Mapping[str, Any] | None = None
    exclude_requester: bool | None = None  # `guard/approvers.py` says what each value means.


@dataclass(frozen=True, slots=True)
class Tolerance:
    """How many items of a `for_each` may fail without failing the task: a count, or a percentage of all items, rounded down."""

    count: int = 0
    percent: float | None = None

    def of(self, items: int) -> int:
        return self.count if self.percent is None else int(items * self.percent / 100 + 1e-9)


@dataclass(frozen=True, slots=True)
class OutputRule:
    """Settings for a task's result: its schema, how long it is kept once unneeded (`ttl_s`), and which field holds files."""

    schema: Mapping[str, Any] | None
    ttl_s: float | None
    position: Position
    files: str = ""


@dataclass(frozen=True, slots=True)
class Compensation:
    """The call that undoes a task's finished work, if the run fails or is cancelled. It may be called more than once."""

    agent: str | None
    capability: str
    arguments: Template
    retry: Retry
    timeout_s: float
    position: Position


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskSpec:
    """One task of a plan. Each item of its `for_each` is a unit of work.

    In a vote, each voter on each item is a unit: unit u is voter `u % voters` on item `u // voters`.
    """

    name: str
    agent: str | None = None  # None for a gate, and for a capability whose agent the registry finds.
    capability: str | None = None
    arguments: Template
    needs: tuple[str, ...] = ()  # Explicit dependencies, then those from expressions, without duplicates.
    for_each: Template | None = None
    condition: Template | None = None  # The task's `if`.
    when: When
    retry: Retry
    timeout_s: float | None = None  # The time limit of one attempt.
    deadline_s: float | None = None  # The time limit of all attempts together, from the first start.
    idempotency_key: Template | None = None
    gate: Gate | None = None
    vote: Vote | None = None
    budget: Mapping[str, int] = field(default_factory=dict)
    position: Position
    role: Role = Role.WORK
    priority: Priority = Priority.NORMAL
    max_parallel: int | None = None  # The maximum number of concurrent attempts of this task.
    allow_failures: Tolerance | None = None
    # Labels for the task's messages, which policies and `limits` can use.
    labels: Mapping[str, str] = field(default_factory=dict)
    heartbeat_s: float | None = None  # An attempt that reports no progress for so long counts as lost.
    output: OutputRule | None = None
    compensate: Compensation | None = None
    market: Market | None = None
    plan: str | None = None  # The file of another plan, relative to this one: the task runs that plan.
    may: tuple[str, ...] = ()  # The capabilities that agents may call for this task; empty means all.
    rates: str | None = None  # An earlier task whose agents this task grades, which affects their reputation.

    @property
    def voter_count(self) -> int:
        """How many agents answer for each item: 1 if there is no vote."""
        return len(self.vote.voters) if self.vote else 1

    def item_of(self, unit: int) -> int:
        return unit // self.voter_count

    def voter_of(self, unit: int) -> int:
        return unit % self.voter_count

    def agent_of(self, unit: int) -> str | None:
        """Return the name of the agent for this task's unit of work `unit`, or None if the registry or an auction chooses it."""
        return self.vote.voters[self.voter_of(unit)] if self.vote else self.agent


@dataclass(frozen=True, slots=True)
class InputSpec:
    name: str
    schema: Mapping[str, Any]  # A subset of JSON Schema.
    required: bool
    default: Any
    position: Position
    # For `type: table`, the options of `documents.table.TableOptions`. The schema is then that of a list of objects.
    table: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class PlanLimits:
    deadline_s: float | None = None
    concurrency: int = 64
    budget: Mapping[str, int] = field(default_factory=dict)
    on_exceeded: OnExceeded = OnExceeded.PAUSE
    # The maximum number of concurrent attempts for each `label=value`.
    concurrency_by_label: Mapping[str, int] = field(default_factory=dict)
    dynamic_tasks: int = 0  # How many tasks agents may add to a run.
    # The most that the run pays per hour to host one agent, in micro-dollars. The mapping has at most one key, a kind of node
    # such as "gpu".
    slot_price: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class EnvironmentSpec:
    """The settings of the processes that run a plan's own code. Paths are relative to the plan."""

    position: Position
    env: Mapping[str, str]
    files: tuple[str, ...] | None  # The files named by `env_file`.
    workdir: str
    scratch_files: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RulesSpec:
    """The value of a plan's `rules`: either the path of a `file`, relative to the plan, or `inline` rules."""

    position: Position
    file: str
    inline: Any
    # Maps the path of each value in `inline` (keys and list indices, as in a rules file) to its line number in the plan.
    lines: Mapping[tuple[str | int, ...], int]


@dataclass(frozen=True, slots=True)
class Plan:
    name: str
    labels: Mapping[str, str]
    inputs: Mapping[str, InputSpec]
    limits: PlanLimits
    agents: Mapping[str, AgentSpec]
    tasks: Mapping[str, TaskSpec]
    outputs: Mapping[str, Template]
    digest: str  # SHA-256 of the file's bytes, in hex.
    # `finally`: these tasks run last, whatever happened.
    closing: Mapping[str, TaskSpec] = field(default_factory=dict)
    defaults: Defaults = Defaults()
    together: bool = False  # If true, the plan's own agents run on one node.
    description: str = ""
    # (schedule, inputs for its runs) pairs. In these, `Schedule.plan` is the name of the plan file to run.
    schedules: tuple[tuple[Schedule, Mapping[str, Any]], ...] = ()
    typed_triggers: tuple[Trigger, ...] = ()
    trigger_positions: Mapping[str, Position] = field(default_factory=dict)
    schedule_positions: Mapping[str, Position] = field(default_factory=dict, kw_only=True)
    refuses_ungoverned: bool = False
    # The tools of agent frameworks that are safe to repeat after a crash or an error (`repeat_framework_tools`).
    repeated_tools: tuple[str, ...] | None = None
    # `slow_step` and `step_timeout`, with 0 for one that the plan lacks; None if it has neither.
    step_limits_s: tuple[float, float] | None = field(default=None, kw_only=True)
    shows_approvers_steps: bool = False  # True for `approvers_see: steps`.
    environment: EnvironmentSpec | None = None
    chat_approvals: str = "blocking"
    rules: RulesSpec | None = None
    rolls_back: bool = False  # True for `on_failing_update: rollback`.
    retry_after_update_s: float | None = None

    @property
    def triggers(self) -> tuple[dict[str, Any], ...]:
        """The triggers in their stored form."""
        return tuple(trigger.stored for trigger in self.typed_triggers)

    @property
    def tables(self) -> tuple[str, ...]:
        """The names of the inputs of `type: table`."""
        return tuple(name for name, spec in self.inputs.items() if spec.table is not None)

    @property
    def serves(self) -> tuple[str, ...]:
        """The names of the agents that can be called from outside. Only a service (a plan without tasks) has any.

        This excludes the plan's models and tools, and agents with a `key`, which have their own addresses.
        """
        if self.tasks:
            return ()
        parts = ("models.", "tools.")
        return tuple(
            name for name, spec in self.agents.items() if spec.key is None and not name.startswith(parts)
        )


def why_not_across_runs(task: TaskSpec, key: str) -> tuple[str, str] | None:
    """Return (message, hint) if `key` is meant to hold across runs, and cannot do so for this task."""
    if not key.startswith(ACROSS_RUNS):
        return None
    if task.plan is not None:
        message = (
            f"the key of task {task.name} cannot hold across runs, since each run starts its own child run"
        )
        return (
            message,
            "pass the text to the child plan as an input, and make it the key of the task that pays",
        )
    if task.compensate is not None:
        message = (
            f"the key of task {task.name} cannot hold across runs, since the next run would skip undone work"
        )
        return message, f"remove `{ACROSS_RUNS}` from the key, or `compensate` from the task"
    return None


def reads_items(task: TaskSpec) -> bool:
    """Return whether the task's compensation reads a value from which its `for_each` makes the items."""
    if task.for_each is None or task.compensate is None:
        return False
    read, sources = _paths(task.compensate.arguments), _paths(task.for_each)
    overlaps = any(path[: len(source)] == source[: len(path)] for path in read for source in sources)
    return overlaps or task.for_each.source in task.compensate.arguments.source.values()


def why_not_undone_by_item(task: TaskSpec, has_items: bool = False) -> tuple[str, str] | None:
    """Return (message, hint) if the task's compensation gets the list of all items, and not which of them have finished.

    `has_items` says that it gets a value which may be a copy of that list.
    """
    if task.compensate is None or not (has_items or reads_items(task)):
        return None
    if any(path[:3] == ("tasks", task.name, "output") for path in _paths(task.compensate.arguments)):
        return None
    return (
        f"the compensation of {task.name} reads the whole list of its `for_each`"
        f"{', or a list that may be a copy' * has_items}, so it would undo items that have not finished",
        f"pass it `${{{{ tasks.{task.name}.outputs }}}}`, which has null for each unfinished item, and let it skip those",
    )


def _paths(template: Template) -> list[tuple[object, ...]]:
    """Return the paths of the inputs and results that a template reads. `outputs` is another name for a task's `output`."""
    paths = (reference.path for parsed in template.expressions for reference in parsed.references)
    return [
        (*path[:2], "output", *path[3:]) if path[0] == "tasks" and path[2] == "outputs" else path
        for path in paths
        if path[0] != "run"
    ]
