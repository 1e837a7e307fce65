"""The status of a platform, as `aip status` shows it."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from .platform import ConsensusSummary, ProcessTree, Unplaced


class ProcessCost(TypedDict):
    """The resource usage of a process on the platform's own machine. `ray` is true for Ray's own processes."""

    role: str
    pid: int
    rss_bytes: int
    pss_bytes: int | None
    cpu_s: float
    ray: bool


class Backlog(TypedDict):
    """Counts of open messages.

    `ready` counts those that could run but do not, also if they wait for a retry, and `oldest_s` is the age of the oldest of
    them. `waiting` counts timers, sleeping work, and work that waits for a person or an outside event. `outages` counts the
    ready ones that wait for an outside service, by its name, if there are any.
    """

    ready: int
    oldest_s: float
    running: int
    waiting: int
    outages: NotRequired[dict[str, int]]


class ServiceBacklog(Backlog):
    """The open messages of a service, in total and by agent. `service` is "" for queues and for agents outside of services."""

    project: str
    service: str
    agents: dict[str, Backlog]


class SlowStep(TypedDict):
    """A `ctx.step` that is still running, `age_s` after the line `where` has begun it.

    `timeout_s` is its limit, or None if it is within an effect and so is not tried again. `run` and `message` may be "".
    """

    step: str
    where: str
    age_s: float
    timeout_s: float | None
    agent: str
    capability: str
    project: str
    run: str
    message: str
    transcript: str


class DatabaseStatus(TypedDict):
    """The database that has the state, and its lease, which is `held`, `expired` or `released`. `holder` has or had it.

    `problem` is present while the database does not commit, and has `code`, `message` and `hint`.
    """

    name: str
    holder: str
    term: int
    lease: str
    problem: NotRequired[dict[str, str]]


class Status(TypedDict):
    """A platform's status.

    `runs` counts runs by state. `backlog` lists the services that have open messages, and is None if the broker does not answer.
    `slow_steps` has the oldest hundred. A gateway shows the other optional keys only to admins of the owner's project.
    """

    platform_id: str
    address: str
    since_s: float
    idle_stop_s: float
    agents: int
    runs: dict[str, int]
    backlog: list[ServiceBacklog] | None
    checks: list[str]
    kill_orders: list[dict[str, Any]]
    slow_steps: NotRequired[list[SlowStep]]
    unplaced: NotRequired[list[Unplaced]]
    not_ready: NotRequired[dict[str, str] | None]
    tree: NotRequired[ProcessTree]
    processes: NotRequired[list[ProcessCost]]
    nodes: NotRequired[dict[str, dict[str, Any]]]
    nodes_refused: NotRequired[dict[str, str]]
    clocks_off: NotRequired[dict[str, float]]
    failing_updates: NotRequired[list[str]]
    headquarters: NotRequired[dict[str, Any] | None]
    consensus: NotRequired[ConsensusSummary | None]
    database: NotRequired[DatabaseStatus]
    slot_markets: NotRequired[dict[str, dict[str, int]]]
    active_runs: NotRequired[list[str]]
    not_started: NotRequired[dict[str, str]]  # Why each run has failed to start that is being tried again.
    epoch: NotRequired[int]
    is_guest: NotRequired[bool]
    is_embedded: NotRequired[bool]
    dashboard_url: NotRequired[str | None]


class ProjectStatus(Status):
    """The status as a gateway shows it to the members of a project."""

    project: str


class About(TypedDict):
    """The software versions of the platform behind a gateway, and the identity and rights of the caller's API key."""

    api: str
    aip: str
    python: str
    ray: str
    platform_id: str
    project: str
    role: str
    person: str
    scopes: list[str]
