"""Result types for the platform's status, its consensus group, schedules, erasures, and councils (groups that vote)."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class ProcessTree(TypedDict):
    """A process, or a supervisor with its children."""

    name: str
    state: str
    pid: int | None
    restarts: int
    children: list[ProcessTree]


class MemberRow(TypedDict):
    member: str
    node: str
    role: str
    lost_s: float | None
    behind: int | None
    disk_s: float | None


class ConsensusSummary(TypedDict):
    """The consensus group's state. `holds` is true while a majority responds. `next` says how to repair the group, if needed."""

    replicas: int
    holds: bool
    needed: int
    term: int
    members: list[MemberRow]
    next: str


class ConsensusStatus(ConsensusSummary):
    problem: str
    batches: NotRequired[int]
    sent_bytes: NotRequired[int]


class Unplaced(TypedDict):
    """Agents whose work waits, because no node has room for their cell. `resource` is Ray's name of what is missing."""

    agents: str
    resource: str
    problem: str
    hint: str


class PlatformStatus(TypedDict):
    platform_id: str
    since_s: float
    tree: ProcessTree
    not_ready: dict[str, str] | None
    agents: int
    nodes: list[str]
    clocks_off: dict[str, float]
    failing_updates: list[str]
    headquarters: dict[str, Any] | None
    nodes_refused: dict[str, str]
    consensus: ConsensusSummary | None
    slot_markets: dict[str, dict[str, int]]
    active_runs: list[str]
    not_started: dict[str, str]
    unplaced: list[Unplaced]
    kill_orders: list[dict[str, Any]]
    idle_stop_s: float
    epoch: int
    checks: list[str]


class SlotBid(TypedDict):
    """A run's bid for capacity on one `kind` of node, and the `price` that the run pays.

    `problem` is present only while some of the run's agents fit on no node, and gives the cause and the cure.
    """

    kind: str
    bid: int | None
    price: int | None
    problem: NotRequired[str]


class PlannedTime(TypedDict):
    at_s: float
    at: str


class ScheduleView(TypedDict):
    """A schedule.

    After a restore from backup, some planned runs may be on hold. `held` lists their planned times. If no run is on hold, the
    keys `held` and `project` are absent.
    """

    held: NotRequired[list[str]]
    project: NotRequired[str]
    name: str
    plan: str
    state: str
    cron: str
    timezone: str
    overlap: str
    catch_up: str
    jitter_s: float
    created_at_s: float
    created_by: str
    starts_at_s: float | None
    ends_at_s: float | None
    next: list[PlannedTime]
    waiting: list[str]
    running: list[str]
    last_run: str
    last_at_s: float | None
    started: int
    missed: int
    skipped: int
    trouble: str


class ReplicaRow(TypedDict):
    member: str
    role: str
    view: int | None
    executed: int | None


class QuestionRow(TypedDict):
    """A question put to a council, with each member's vote."""

    number: int
    state: str
    project: str
    run: str
    task: str
    generation: int
    text: str
    votes: dict[str, Any]


class CouncilView(TypedDict):
    name: str
    id: str
    needed: int
    replicas: list[ReplicaRow]
    questions: list[QuestionRow]


class DecisionView(TypedDict):
    """A council's decision on a question, with the signature of each member's voting process."""

    type: str
    council: str
    outcome: dict[str, Any]
    signatures: dict[str, str]


class KeptData(TypedDict):
    """A person's data that an erasure has left. `remedy` says what to do before the erasure is repeated.

    Each of `places` is a path within the data directory, `table:NAME` for a table of a database, or the URL of a server.
    """

    what: str
    remedy: str
    places: list[str]


class ErasureReport(TypedDict):
    """The outcome of an erasure, which is complete only if `kept` is empty.

    `erased` has counts by the kind of data, `runs` the person's ended runs, and `states` the agents outside their conversations
    whose states are erased. `not_reached` describes the data that no erasure finds.
    """

    person: str
    dry_run: bool
    runs: list[str]
    states: list[str]
    erased: dict[str, int]
    kept: list[KeptData]
    not_reached: list[str]
