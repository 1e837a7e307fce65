"""The faults of the soak test, and the outage that each one causes.

    kill      SIGKILL to one process, of AIP or of Ray, or to all at once
    freeze    SIGSTOP to one process, of AIP or one of Ray's two servers. The platform must end it: it
              gets no SIGCONT unless the test has failed
    outage    the model answers 503

A process that is restarted often shows no leak, so most are spared while they are measured.

    first eighth of the time    an outage, then kills and freezes in a seeded order
    until the end of the time   only kills of one host of runs, and of the cell of the agent `victim`; their twins live on
    afterwards                  each kill, with the state that the process has gathered; the freezes that are left; an outage
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import psutil
from acceptance.user import Failed

from aip.actors.records.processes import is_alive, process_costs, signal_all
from aip.actors.records.run_spec import read_spec
from aip.storage.settings import Home

from .load import DONE_WITHIN_S, VICTIM, Load
from .manager import Manager
from .meter import named_processes
from .payables import Invoice, Payables
from .vendor import Vendor

EVERY_S = 60.0  # On average, while the others are spared.
LOOK_AGAIN_S = 0.2
OUTAGE_S = 150  # Longer than all attempts of a message that fails by its own fault.
REPLACED_WITHIN_S = 240.0  # The goal is 45 s, but a machine may be overloaded.
ALL = "all"
# The platform ends with each of these, and its manager starts it again.
RAYS_SERVERS = ("control store", "raylet")
VITAL = (*RAYS_SERVERS, "head", ALL)
OF_RAY = ("fork server", *VITAL)
OF_SERVE = {"serve replica": "gateway", "serve controller": "serve controller"}


@dataclass(frozen=True, slots=True)
class Fault:
    kind: str
    target: str  # The name of a process; for an outage its seconds.

    def __str__(self) -> str:
        return f"{self.kind}:{self.target}"

    @classmethod
    def parse(cls, text: str) -> Fault:
        """Raises `ValueError`."""
        kind, _, target = text.partition(":")
        if not (target.isdecimal() if kind == "outage" else kind in ("kill", "freeze") and target):
            raise ValueError(f"{text!r} is no fault: write kill:PROCESS, freeze:PROCESS or outage:SECONDS")
        return cls(kind, target)


@dataclass(frozen=True, slots=True)
class Outage:
    """The invoices from a fault's beginning until the service is back. Gaps are the longest ones."""

    acknowledgement_gap_s: float
    payment_gap_s: float
    slowest_s: float  # From sending an invoice to its payment, among those that need no approval.
    failed: int
    in_doubt: int

    @classmethod
    def of(
        cls,
        invoices: Sequence[Invoice],
        payments: Mapping[str, Sequence[float]],
        began_s: float,
        ended_s: float,
    ) -> Outage:
        hit = [one for one in invoices if one.sent_s < ended_s and (one.ended_s or math.inf) > began_s]
        took = (
            payments[one.name][0] - one.sent_s for one in hit if one.name in payments and not one.is_large
        )
        return cls(
            _longest_gap((one.acknowledged_s or 0.0 for one in invoices), began_s, ended_s),
            _longest_gap((times[0] for times in payments.values()), began_s, ended_s),
            max(took, default=0.0),
            sum(one.state not in ("", "done") for one in hit),
            sum(one.was_in_doubt for one in hit),
        )

    def __str__(self) -> str:
        return (
            f"no acknowledgement for {self.acknowledgement_gap_s:.1f} s, no payment for {self.payment_gap_s:.1f} s, "
            f"slowest payment {self.slowest_s:.1f} s, {self.failed} failed, {self.in_doubt} in doubt"
        )


def _longest_gap(times: Iterable[float], began_s: float, ended_s: float) -> float:
    within = sorted(one for one in times if began_s < one < ended_s)
    return max(later - earlier for earlier, later in itertools.pairwise([began_s, *within, ended_s]))


def freeze(processes: Sequence[psutil.Process], within_s: float) -> float | None:
    """Stop processes, and return the time until another has ended them. None: one stayed frozen, and now goes on."""
    began_s = time.monotonic()
    try:
        signal_all(processes, "suspend")
        while any(map(is_alive, processes)):
            if time.monotonic() - began_s > within_s:
                return None
            time.sleep(LOOK_AGAIN_S)
        return time.monotonic() - began_s
    finally:
        signal_all(processes, "resume")


@dataclass(eq=False)
class Faults:
    home: Home
    manager: Manager
    vendor: Vendor
    load: Load
    payables: Payables
    services: Mapping[str, str]  # Their runs, by name.
    rng: random.Random
    report: Callable[[str], None]

    def __post_init__(self) -> None:
        self.done = Counter[Fault]()
        self.victims: set[int] = set()  # The pids that the cell of `victim` has had.
        self.stayed_frozen: list[str] = []
        self.needed_restarts = 0  # Of the platform, by its manager, after faults of vital processes.

    @property
    def has_failed(self) -> bool:
        return bool(self.load.wrong or self.payables.wrong)

    def before(self, until_s: float) -> None:
        faults = [Fault(kind, name) for name in self._of_aip() for kind in ("kill", "freeze")]
        self.inject([Fault("outage", str(OUTAGE_S)), *self.rng.sample(faults, len(faults))], until_s)

    def afterwards(self, count: int | None) -> None:
        """Inject `count` of the last faults, or else all."""
        names = self._of_aip()
        faults = [Fault("kill", name) for name in names] + [Fault("outage", str(OUTAGE_S))]
        faults += [fault for name in names if (fault := Fault("freeze", name)) not in self.done]
        # Last, since they end every process with the state that it has gathered.
        of_ray = [
            *(Fault("kill", name) for name in OF_RAY),
            *(Fault("freeze", name) for name in RAYS_SERVERS),
        ]
        faults = [*self.rng.sample(faults, len(faults)), *of_ray]
        chosen = faults if count is None else self.rng.sample(faults, min(count, len(faults)))
        self.inject(fault for fault in faults if fault in chosen)

    def inject(self, faults: Iterable[Fault], until_s: float = math.inf) -> None:
        """Inject one fault after the other, each when both loads have recovered from the last. Raises `Failed`."""
        for fault in faults:
            if time.monotonic() > until_s or self.has_failed:
                return
            time.sleep(self.rng.random())
            processes = [] if fault.kind == "outage" else self._find(fault.target)
            if processes and fault.target != ALL:  # A pool may have several cells.
                processes = [self.rng.choice(processes)]
            began_s, restarts = time.time(), len(self.manager.restarts)
            note = self._cause(fault, processes)
            self.payables.wait_for_each()
            outage = Outage.of(self.payables.invoices, self.payables.payments(), began_s, time.time())
            self.load.wait_for_each()
            self.done[fault] += 1
            if restarts := len(self.manager.restarts) - restarts:
                note += f"; restarts by the process manager: {restarts}"
                self.needed_restarts += restarts * (fault.target in VITAL)
            self.report(f"{fault}: {outage}{note}")

    def _cause(self, fault: Fault, processes: Sequence[psutil.Process]) -> str:
        """Return when the fault's cause is over, with a note for its line."""
        if fault.kind == "outage":
            self.vendor.is_down = True
            time.sleep(int(fault.target))
            self.vendor.is_down = False
        elif fault.kind == "kill":
            signal_all(processes, "kill")
        elif (frozen_s := freeze(processes, REPLACED_WITHIN_S)) is not None:
            return f"; ended after {frozen_s:.1f} s"
        else:
            self.stayed_frozen.append(fault.target)
            return "; STAYED FROZEN"
        return ""

    def short_lived(self, until_s: float) -> None:
        for is_run in itertools.cycle((False, True)):
            self.victims.add(victim := self.load.call(VICTIM, "pid"))
            pause_s = self.rng.uniform(0.5, 1.5) * EVERY_S
            time.sleep(max(0.0, min(pause_s, until_s - time.monotonic())))
            if time.monotonic() >= until_s or self.has_failed:
                return
            name = "runs-0" if is_run else "cell of desk.victim"
            signal_all([one for one in self._find(name) if is_run or one.pid == victim], "kill")
            self.done[Fault("kill", name)] += 1

    def is_run(self, name: str) -> bool:
        return name == "runs-0" or (name.startswith("run-") and name[4:] not in self.services.values())

    def _of_aip(self) -> list[str]:
        return sorted(
            {name for name in self._named().values() if name not in OF_RAY and not self.is_run(name)}
        )

    def _find(self, name: str) -> list[psutil.Process]:
        """The processes of this name. One that starts on demand is waited for. Raises `Failed`."""
        deadline, found = time.monotonic() + DONE_WITHIN_S / 10, []
        if name == ALL:
            found.append(self.manager.process())
        while True:
            named = self._named()
            for pid in [one.pid for one in process_costs(self.home)] if name == ALL else named:
                with contextlib.suppress(psutil.NoSuchProcess):
                    found += [psutil.Process(pid)] if name in (ALL, named.get(pid)) else []
            if found:
                return found
            if time.monotonic() > deadline:
                raise Failed(
                    f"no process is named {name!r}; there are: {', '.join(sorted(set(named.values())))}"
                )
            time.sleep(LOOK_AGAIN_S)

    def _named(self) -> dict[int, str]:
        """The platform's processes by pid, under names that are the same in each test."""
        actors, readable, found = named_processes(self.home), self._readable_names(), {}
        for one in process_costs(self.home):
            if one.role in OF_RAY or one.role in OF_SERVE:  # The gateway's own name has its pid.
                found[one.pid] = OF_SERVE.get(one.role, one.role)
            elif name := actors.get(one.pid):
                found[one.pid] = readable.get(name) or readable.get(name.rpartition("-")[0], name)
        return found

    def _readable_names(self) -> dict[str, str]:
        names = {}
        for service, run in self.services.items():
            spec = read_spec(self.home, run)
            names[f"run-{run}"] = f"service {service}"
            for use in spec.pools:
                if agents := sorted(name for name, kind in spec.types.items() if kind in use.spec.types):
                    names[f"cell-{use.spec.pool}"] = f"cell of {service}.{agents[0]}"
        return names
