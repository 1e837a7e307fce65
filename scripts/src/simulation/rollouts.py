"""Draws rollouts, aborts, rollbacks, pins, freezes and stray workers in any order, for workers that share a database.

Each worker has the product's `Roster` in a folder, and its `Succession`. The lease and the machines' announcements are
models, on a clock of whole seconds. The judge knows only the events and which release has acted when.
"""

from __future__ import annotations

import hashlib
import random
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from aip.client.embedded.succession import FALL_BACK_AFTER_S, Succession
from aip.client.worker_roster import (
    ASKS,
    DEPLOYED,
    PINNED,
    WAITS,
    About,
    Entry,
    Roster,
    mark_of,
)
from aip.consensus.postgres.database import Database
from aip.consensus.postgres.deployment import Deployment
from aip.consensus.postgres.lease import LEASE_S, MARGIN_S
from aip.errors import UsageError
from aip.storage.environment_name import TEST_ENVIRONMENT
from aip.storage.settings import Home

from .invariants import Violation
from .simulate import Result

EVENTS = (
    "rollout",
    "abort",
    "rollback",
    "restart",
    "retire",
    "freeze",
    "pin",
    "unpin",
    "laptop",
    "test",
)
ROWS = ("one at a time", "no stray", "pin", "heals", "newest", "no flap", "marked")
EVENTS_PER_SEED = 12
PAUSES_S = (0, 1, 3, 12, 25, 45)
FREEZES_S = (5, 15, 60)
NOTICED_WITHIN_S = 2  # Each worker looks once a second.
SETTLED_WITHIN_S = int(2 * LEASE_S + FALL_BACK_AFTER_S + 10)
CALM_S = int(FALL_BACK_AFTER_S + 15)


@dataclass
class _Database:
    """The rows that the workers share."""

    environment: str
    tickets: int = 0
    holder: _Worker | None = None
    expires_s: float = 0.0
    deployed: list[str] = field(default_factory=list)
    pins: list[str] = field(default_factory=list)
    machines: dict[str, tuple[list[str], float]] = field(default_factory=dict)

    def ticket(self) -> int:
        self.tickets += 1_000
        return self.tickets


class _Worker:
    """A process on a machine of its own, as `aip/client/embedded/worker.py` drives its `Succession`."""

    def __init__(self, world: _World, release: str, environment: str) -> None:
        self.world, self.release, self.environment = world, release, environment
        self.name, self.started_at_s, self.thaws_at_s = f"w{len(world.started)}", world.now_s, 0.0
        self.holds_until_s = 0.0
        Deployment(world.database.environment).admit(Database("", "", "aip", environment), runs=True)
        (home := Home(world.folder / self.name)).platform.mkdir(parents=True, exist_ok=True)
        self.roster, self._learned = Roster(home), list[str]()
        self.roster.about = About(pid=1, environment=environment)
        self.succession = Succession(
            self.roster, world.database, lambda text: world.tell(f"{self.name}: {text}")
        )
        self._learn()
        self.succession.enter("shop", release, self.name, is_replacement=False)
        self.succession.occupied(world.now_s)
        self._announce()

    def _learn(self) -> None:
        database = self.world.database
        others = (
            lines
            for name, (lines, until_s) in database.machines.items()
            if name != self.name and until_s > self.world.now_s
        )
        if (
            lines := [*database.deployed, *database.pins, *(line for lines in others for line in lines)]
        ) != self._learned:
            self.roster.learn(lines)
            self._learned = lines

    def _announce(self) -> None:
        self.world.database.machines[self.name] = self.roster.here(), self.world.now_s + LEASE_S

    def look(self) -> None:
        database, now_s, roster = self.world.database, self.world.now_s, self.roster
        self._learn()
        if now_s < self.holds_until_s and self.succession.must_hand_over():
            self._release()
        elif now_s < self.holds_until_s:
            self._renew()
        else:
            if self.holds_until_s:
                self.holds_until_s = 0.0
                self.succession.occupied(now_s)
            may_hold = self.succession.may_hold()
            if database.holder is not None and database.expires_s > now_s:
                self.succession.occupied(now_s)
                if may_hold and database.holder.release != self.release:
                    roster.set_state(ASKS)
            elif may_hold:
                self.world.taken(self)
                self._renew()
                roster.set_state(WAITS)
                roster.mark_deployed()
                database.deployed = roster.deployed()
            else:
                self.succession.vacant(now_s)
        self._announce()

    def _renew(self) -> None:
        database, now_s = self.world.database, self.world.now_s
        database.holder, database.expires_s, self.holds_until_s = (
            self,
            now_s + LEASE_S,
            now_s + LEASE_S - MARGIN_S,
        )

    def _release(self) -> None:
        self.world.database.holder, self.holds_until_s = None, 0.0
        self.succession.occupied(self.world.now_s)

    def end(self, *, is_clean: bool) -> None:
        self.roster.leave()
        self.world.workers.remove(self)
        if is_clean and self.thaws_at_s <= self.world.now_s:
            if self.world.now_s < self.holds_until_s:
                self._release()
            del self.world.database.machines[self.name]


class _World:
    def __init__(self, seed: int, folder: Path) -> None:
        self.rng, self.folder, self.now_s = random.Random(seed), folder, 1.0
        self.database = _Database(self.rng.choice(["", "production"]))
        self.workers, self.started = list[_Worker](), list[_Worker]()
        self.releases = list[str]()
        self.pinned_at_s = 0.0
        self.pinned, self.takeovers = "", 0
        self.tail, self.violations = list[tuple[float, str]](), list[Violation]()
        self.checked, self.injected = Counter[str](), Counter[str]()

    def tell(self, text: str) -> None:
        self.tail.append((self.now_s, text))

    def require(self, row: str, is_kept: object, text: str) -> None:
        self.checked[row] += 1
        if not is_kept:
            self.violations.append(Violation(row, text, self.now_s))

    def awake(self, for_s: float = 0.0) -> list[_Worker]:
        """Return the workers that have run without a pause for this long."""
        return [
            worker
            for worker in self.workers
            if max(worker.started_at_s, worker.thaws_at_s) <= self.now_s - for_s
        ]

    def start(self, release: str, environment: str | None = None) -> None:
        try:
            worker = _Worker(self, release, self.database.environment if environment is None else environment)
        except UsageError:
            return self.tell(f"{release} is refused")
        self.tell(f"{worker.name} starts with {release}")
        self.workers.append(worker)
        return self.started.append(worker)

    def end(self, workers: list[_Worker]) -> None:
        for worker in workers:
            worker.end(is_clean=(is_clean := self.rng.random() < 0.6))
            self.tell(f"{worker.name} {'stops' if is_clean else 'is killed'}")

    def of(self, release: str) -> list[_Worker]:
        return [worker for worker in self.workers if worker.release == release]

    def happen(self, event: str) -> None:
        rng, some = self.rng, self.rng.sample(self.workers, min(1, len(self.workers)))
        self.injected[event] += 1
        if event == "rollout":
            self.releases.append(release := f"r{len(self.releases)}")
            for _ in range(rng.randint(1, 2)):
                self.start(release)
        elif event == "abort":
            self.end(self.of(self.releases[-1]))
        elif event == "rollback":
            self.start(rng.choice(self.releases))
        elif event == "retire":
            self.end(self.of(rng.choice(self.releases)))
        elif event in ("laptop", "test"):
            release = rng.choice([self.releases[-1], f"{event}{len(self.started)}"])
            self.start(release, TEST_ENVIRONMENT if event == "test" else "")
        elif event == "unpin" or (event == "pin" and not some):
            self.pinned, self.database.pins = "", []
            self.tell("unpin")
        for worker in some:
            if event == "restart":
                self.end([worker])
                self.start(worker.release, worker.environment)
            elif event == "freeze":
                worker.thaws_at_s = self.now_s + rng.choice(FREEZES_S)
                self.tell(f"{worker.name} is frozen until {worker.thaws_at_s}")
            elif event == "pin" and worker.environment != TEST_ENVIRONMENT:
                self.pinned, self.pinned_at_s = worker.release, self.now_s
                self.database.pins = [Entry(0, 0, "shop", worker.release, "0", PINNED).name]
                self.tell(f"pin {worker.release}")

    def taken(self, worker: _Worker) -> None:
        self.tell(f"{worker.name} takes over with {worker.release}")
        self.takeovers += 1

    def acting(self) -> list[_Worker]:
        return [worker for worker in self.awake() if self.now_s < worker.holds_until_s]

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            for worker in self.rng.sample(awake := self.awake(), len(awake)):
                worker.look()
            self.require("one at a time", len(acting := self.acting()) <= 1, "two workers act")
            for worker in acting:
                real = [
                    other for other in self.awake(NOTICED_WITHIN_S) if other.environment != TEST_ENVIRONMENT
                ]
                is_stray = self.database.environment not in ("", worker.environment)
                is_stray |= worker.environment == TEST_ENVIRONMENT and bool(real)
                mark = mark_of(worker.roster.own, worker.roster.entries(), DEPLOYED)
                self.require(
                    "marked", mark and mark.release == worker.release, f"{worker.release} acts, not {mark}"
                )
                self.require("no stray", not is_stray, f"{worker.name} acts")
                if self.pinned and self.now_s > self.pinned_at_s:
                    self.require("pin", worker.release == self.pinned, f"{worker.release} acts")

    def permitted(self) -> list[_Worker]:
        """Return workers of which one must come to hold, by the manual's rules."""
        real = [worker for worker in self.workers if worker.environment != TEST_ENVIRONMENT]
        if self.pinned:
            return [worker for worker in real if worker.release == self.pinned]
        return real

    def calm(self) -> None:
        """Let all workers thaw and settle, and judge the result."""
        self.run(
            int(max([self.now_s, *(worker.thaws_at_s for worker in self.workers)]) - self.now_s)
            + SETTLED_WITHIN_S
        )
        if permitted := self.permitted():
            self.require("heals", self.acting(), f"nobody holds, though {permitted[0].name} may")
        takeovers = self.takeovers
        self.run(CALM_S)
        self.require("no flap", self.takeovers == takeovers, "the holder has changed without an event")


def simulate(seed: int, *, verbose: bool = False) -> Result:
    with tempfile.TemporaryDirectory(prefix="aip-rollouts-") as folder:
        world = _World(seed, Path(folder))
        for event in ("rollout", *world.rng.choices(EVENTS, k=EVENTS_PER_SEED)):
            world.happen(event)
            world.run(world.rng.choice(PAUSES_S))
        world.calm()
        # Whatever has happened, the next ordinary deployment takes over.
        for event in "unpin", "rollout":
            world.happen(event)
        world.run(SETTLED_WITHIN_S // 2)
        acting = [worker.release for worker in world.acting()]
        world.require("newest", acting == world.releases[-1:], f"{acting} acts after the last rollout")
        world.end([*world.workers])
    digest = hashlib.sha256(repr(world.tail).encode()).hexdigest()[:16]
    tail = world.tail if verbose or world.violations else []
    return Result(
        seed, "rollouts", len(world.tail), digest, world.violations[:1], tail, world.checked, world.injected
    )
