"""Draws a seed's agents, jobs and faults. A `ref` is `SEED.JOB.NUMBER`, and names one operation in the ledger and the states."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

AGENT_NAMES = (
    "account{}",
    "account{}",
    "account{}",
    "cash-box{}",
    "till_{}",
    "eu.purse{}",
    "a{}.b-c_d",
    "bank{}.desk",
)
KEYS = ("ada", "Bob", "b.smith", "x:y", "a+b", "ada=40example.org", "any", "0", "main.1", "A-17_b")
SERVICE_NAMES = ("bank", "my-bank", "bank_2", "bank.eu")
JOB_KINDS = {"calls": 7, "messages": 4, "workflow": 3, "key": 1, "cancel": 1, "race": 1, "careless": 1}
BY_CALL = (("call",), ("call",), ("call", "call"))
BY_SEND = (("send",), ("send",), ("send", "send"), ("call", "send"), ("send", "call"))
OPERATIONS = {"pay": 8, "transfer": 6, "ask": 2, "stumble": 3, "spend": 2, "spawn": 1}
OPERATIONS |= {"forbidden": 1, "tips": 1, "sleep": 2, "denied": 1}
ONLY_DURABLE = ("sleep", "denied")
PAYMENTS = ("effect", "keyed effect", "own", "approved", "approved", "bank", "keyed bank")
EFFECT_FAULTS = ("declined", "lost request", "lost answer")
FAULT_SHARE = 0.2
FAILURES_MAX = (
    2  # A job has at most so many failing attempts, since the broker pauses for 1 s, 4 s and then 16 s.
)
DEPTH_MAX = 2  # It limits the nesting of transfers, and of child plans.


@dataclass(frozen=True, slots=True)
class Account:
    """An agent with a `State`. In a workflow it has no key, and the run's plan names it."""

    agent: str
    key: str = ""

    @property
    def holder(self) -> str:
        """The account's name in the ledger."""
        return f"{self.agent}/{self.key}" if self.key else self.agent


@dataclass(frozen=True, slots=True)
class Operation:
    kind: str
    ref: str
    usd: int = 0
    how: str = ""
    fault: str = ""
    times: int = 1  # A payment with a key is asked for so many times.
    books_first: bool = False
    spelling: str = ""  # The callee's address is `short`, `full`, or the agent's `own`.
    callee: Routine | None = None


@dataclass(frozen=True, slots=True)
class Routine:
    """A generated capability, which runs on one account."""

    name: str
    owner: Account
    is_durable: bool
    operations: tuple[Operation, ...]


@dataclass(frozen=True, slots=True)
class Workflow:
    """A plan whose tasks run in turn. An `Operation` among them is a `for_each` whose items share a key."""

    name: str
    clerk: Account
    tasks: tuple[Routine | Workflow | Operation, ...]
    attempts: int  # Each of its tasks has so many attempts.


@dataclass(frozen=True, slots=True)
class Job:
    """`entries` are the client's requests, which all have one idempotency key. A workflow has one for each run."""

    id: str
    kind: str
    entries: tuple[str, ...]
    work: Routine | Workflow | Operation
    retried_at: str = ""  # A person retries a failed workflow at its `parent` or at its `child`.

    @property
    def needs_platform(self) -> bool:
        """Whether the job has durable messages or tasks, which `aip.testing.platform` does not run."""
        sends = any(op.kind == "transfer" and op.how != "call" for op in operations_of(self.work))
        return sends or set(self.entries) != {"call"}


@dataclass(frozen=True, slots=True)
class Program:
    """`crashes` has the number of each fatal write on `aip.testing.platform`, and whether that write still arrives."""

    seed: int
    accounts: tuple[Account, ...]
    replicas: int
    jobs: tuple[Job, ...]
    crashes: tuple[tuple[int, bool], ...]

    @property
    def bank(self) -> str:
        return f"bank{self.seed}"

    def only(self, jobs: Iterable[Job]) -> Program:
        """Return the program with these jobs, and with the accounts that they use."""
        chosen = tuple(jobs)
        owners = {part.owner for job in chosen for part in parts_of(job.work) if isinstance(part, Routine)}
        return replace(self, jobs=chosen, accounts=tuple(filter(owners.__contains__, self.accounts)))


def parts_of(work: Routine | Workflow | Operation) -> Iterator[Routine | Workflow | Operation]:
    yield work
    if isinstance(work, Operation):
        yield from parts_of(work.callee) if work.callee else ()
    else:
        for part in work.tasks if isinstance(work, Workflow) else work.operations:
            yield from parts_of(part)


def operations_of(work: Routine | Workflow | Operation) -> Iterator[Operation]:
    return (part for part in parts_of(work) if isinstance(part, Operation))


def job_of(ref: str) -> str:
    return ".".join(ref.split(".")[:2])


def service_of(seed: int) -> str:
    """Return the name of the service whose first seed this is."""
    return random.Random(f"{seed} service").choice(SERVICE_NAMES)


def generate(seed: int, part: str = "all") -> Program:
    """Return a seed's program. `part` selects `all` jobs, those that consist of `calls`, or the `rest`."""
    rng = random.Random(f"{seed} plan")
    names = [name.format(seed) for name in rng.choices(AGENT_NAMES, k=2)]
    accounts = tuple(Account(rng.choice(names), key) for key in rng.sample(KEYS, rng.randint(3, 4)))
    kinds = ["calls", *rng.choices(list(JOB_KINDS), list(JOB_KINDS.values()), k=rng.randint(1, 2))]
    jobs = tuple(_Author(f"{seed}.{number}", accounts).job(kind) for number, kind in enumerate(kinds))
    crashes = tuple((rng.randrange(30), rng.random() < 0.5) for _ in range(rng.choice((0, 0, 1, 2, 3))))
    program = Program(seed, accounts, rng.choice((1, 2, 4)), jobs, crashes)
    return program.only(job for job in jobs if part in ("all", "rest" if job.needs_platform else "calls"))


class _Author:
    """Draws one job. An account calls only those behind it, so that concurrent jobs cannot deadlock."""

    def __init__(self, id: str, accounts: tuple[Account, ...]) -> None:
        self._id, self._accounts, self._rng = id, accounts, random.Random(f"{id} job")
        self._numbers, self._failures_left = itertools.count(), FAILURES_MAX
        self._deliveries: tuple[str, ...] = ("call", "call", "call")

    def job(self, kind: str) -> Job:
        rng, first = self._rng, self._rng.choice(self._accounts[:2])
        if kind == "workflow":
            runs = ("submit",) * rng.choice((1, 1, 2))
            return Job(self._id, kind, runs, self._workflow(0, self._ref()), rng.choice(("parent", "child")))
        if kind == "key":
            charge = Operation("charge", self._ref(), self._usd(), fault=self._fault())
            return Job(self._id, kind, tuple(rng.choices(("call", "send"), k=rng.randint(2, 3))), charge)
        if kind in ("cancel", "race"):
            return Job(self._id, kind, (rng.choice(("call", "call", "send")),), self._booking(kind, first))
        if kind == "careless":
            payment = Operation("careless", self._ref(), self._usd(), rng.choice(("own", "bank")))
            pause = Operation(rng.choice(("stumble", "ask")), self._ref())
            routine = Routine(self._name(), first, False, (payment, pause))
            return Job(self._id, kind, (rng.choice(("call", "send")),), routine)
        if kind == "messages":
            self._deliveries = ("call", "send", "send", "timer", "topic")
        return Job(
            self._id, kind, rng.choice(BY_CALL if kind == "calls" else BY_SEND), self._routine(first, 0)
        )

    def _ref(self) -> str:
        return f"{self._id}.{next(self._numbers)}"

    def _name(self, prefix: str = "work") -> str:
        return f"{prefix}_{self._ref().replace('.', '_')}"

    def _usd(self) -> int:
        return self._rng.randint(1, 99)

    def _may_fail(self) -> bool:
        self._failures_left -= 1
        return self._failures_left >= 0

    def _fault(self) -> str:
        fault = self._rng.choice(EFFECT_FAULTS) if self._rng.random() < FAULT_SHARE else ""
        return "" if fault == "declined" and not self._may_fail() else fault

    def _routine(self, owner: Account, depth: int, *first: Operation) -> Routine:
        is_durable = self._rng.random() < 0.5
        count = self._rng.randint(0, 2) if depth else self._rng.randint(2, 4)
        drawn = [self._operation(owner, is_durable, depth) for _ in range(count)]
        return Routine(self._name(), owner, is_durable, (*first, *drawn))

    def _operation(self, owner: Account, is_durable: bool, depth: int) -> Operation:
        rng, ref, usd = self._rng, self._ref(), self._usd()
        kind = rng.choices(list(OPERATIONS), list(OPERATIONS.values()))[0]
        if kind == "transfer" and owner.key and depth < DEPTH_MAX:
            how = rng.choice(self._deliveries)
            if targets := self._accounts[self._accounts.index(owner) + 1 if how == "call" else 0 :]:
                to = rng.choice(targets)
                callee = self._routine(to, depth + 1, Operation("credit", ref, usd))
                spelling = rng.choice(("short", "full", "own") if to == owner else ("short", "short", "full"))
                return Operation(kind, ref, usd, how, self._fault(), 1, rng.random() < 0.5, spelling, callee)
        if kind == "forbidden":
            return Operation(kind, ref, 1_000 + usd, rng.choice(("bank", "spawned")))
        if kind in ("ask", "spend", "spawn") or (kind in ONLY_DURABLE and is_durable):
            return Operation(kind, ref, usd)
        if (kind == "tips" and owner.key) or (kind == "stumble" and self._may_fail()):
            return Operation(kind, ref)
        how = rng.choice(PAYMENTS)
        times = rng.randint(1, 3) if how.startswith("keyed") else 1
        return Operation("pay", ref, usd, how, self._fault(), times, rng.random() < 0.5)

    def _booking(self, kind: str, first: Account) -> Routine:
        """Return a chain of calls whose last callee holds money until it is cancelled."""
        rng, chain = self._rng, [first, *self._accounts[self._rng.choice((2, -1)) :]]
        hold = Operation("hold", self._ref(), self._usd())
        routine = Routine(self._name(), chain.pop(), True, (hold,))
        for owner in reversed(chain):
            how = "race" if kind == "race" and owner == first else "await"
            call = Operation(how, self._ref(), spelling=rng.choice(("short", "full")), callee=routine)
            routine = Routine(self._name(), owner, how == "race" or rng.random() < 0.5, (call,))
        return routine

    def _workflow(self, depth: int, tip: str) -> Workflow:
        """Return a plan that may pay an invoice in two tasks. Each level adds a tip to the one sum of `tip`."""
        rng, name = self._rng, self._name("flow")
        clerk = Account(f"clerk_{name}")
        tasks: list[Routine | Workflow | Operation] = []
        if depth < DEPTH_MAX and rng.random() < (0.8, 0.2)[depth]:
            tasks.append(self._workflow(depth + 1, tip))
        if rng.random() < 0.5:
            how = rng.choice(("call", "effect", "call across runs", "effect across runs"))
            invoice = Operation("invoice", self._ref(), self._usd(), how, self._fault())
            twice = [Routine(self._name(), clerk, rng.random() < 0.5, (invoice,)) for _ in range(2)]
            tasks += twice if how.startswith("call") else [invoice]
        rng.shuffle(tasks)
        first = [Operation("tip", self._ref(), 70 if depth else 40, tip)] if rng.random() < 0.5 else []
        tasks.insert(0, self._routine(clerk, 1, *first))
        if depth and rng.random() < 0.7 and self._may_fail():
            tasks.append(Routine(self._name(), clerk, False, (Operation("stumble", self._ref()),)))
        return Workflow(name, clerk, tuple(tasks), rng.choice((1, 1, 4) if depth else (1, 4, 4)))
