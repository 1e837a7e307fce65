"""Computes the outcome of a job in one uninterrupted execution. It uses neither AIP nor the written source."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from .generate import Job, Operation, Routine, Workflow

TIP_LIMIT_USD = 100
ENDINGS = {"cancel": "cancelled", "careless": "steps.diverged"}


@dataclass(slots=True)
class Outcome:
    """`acts` has ref, source, target and amount. `entries` and `notes` have the holder, the ref and the value in its state."""

    endings: list[str] = field(default_factory=list)
    acts: Counter[tuple[str, str, str, int]] = field(default_factory=Counter)
    entries: Counter[tuple[str, str, int]] = field(default_factory=Counter)
    notes: Counter[tuple[str, str, str]] = field(default_factory=Counter)
    credits: int = 0


def answer_to(question: str) -> str:
    return f"answer {question}"


def expected(job: Job) -> Outcome:
    execution = _Execution()
    for _ in job.entries if job.kind == "workflow" else range(1):
        execution.begin_run()
        execution.run(job.work, "treasury")
    execution.outcome.endings = [ENDINGS.get(job.kind, "done")] * len(job.entries)
    return execution.outcome


class _Execution:
    def __init__(self) -> None:
        self.outcome = Outcome()
        self._paid_for_good: set[str] = set()
        self._paid_in_run: set[str] = set()
        self._jars: Counter[str] = Counter()

    def begin_run(self) -> None:
        self._paid_in_run.clear()
        self._jars.clear()

    def run(self, work: Routine | Workflow | Operation, holder: str) -> None:
        if isinstance(work, Workflow):
            for task in work.tasks:
                self.run(task, holder)
        elif isinstance(work, Routine):
            for operation in work.operations:
                self.run(operation, work.owner.holder)
                if (
                    operation.kind == "careless"
                ):  # Its second attempt stops here, and its first one at the next line.
                    return
        else:
            self._apply(work, holder)
            if work.callee:
                self.run(work.callee, holder)

    def _pay(self, ref: str, holder: str, target: str, usd: int) -> None:
        self.outcome.acts[ref, holder, target, usd] += 1
        self.outcome.entries[holder, ref, -usd] += 1

    def _tip(self, ref: str, holder: str, usd: int, jar: str) -> None:
        if self._jars[jar] + usd > TIP_LIMIT_USD:
            self.outcome.notes[holder, ref, "denied"] += 1
        else:
            self._jars[jar] += usd
            self._pay(ref, holder, "shop", usd)

    def _apply(self, op: Operation, holder: str) -> None:
        outcome, ref, usd = self.outcome, op.ref, op.usd
        match op.kind:
            case "pay" | "transfer":
                self._pay(ref, holder, op.callee.owner.holder if op.callee else "shop", usd)
            case "credit":
                outcome.entries[holder, ref, usd] += 1
            case "charge" | "careless":
                outcome.acts[ref, "treasury", "shop", usd] += 1
            case "invoice":
                paid = self._paid_for_good if "across" in op.how else self._paid_in_run
                if ref not in paid:
                    paid.add(ref)
                    outcome.acts[ref, "treasury", "shop", usd] += 1
            case "ask":
                outcome.notes[holder, ref, answer_to(ref)] += 1
            case "spawn":
                outcome.notes.update([(holder, f"{ref}.1", answer_to(f"{ref}.1")), (holder, f"{ref}.2", "2")])
            case "spend":
                outcome.credits += usd
            case "denied" | "forbidden":
                outcome.notes[holder, ref, "denied"] += 1
            case "tip":
                self._tip(ref, holder, usd, op.how)
            case "tips":
                for number, tip in enumerate((40, 70, 60)):
                    self._tip(f"{ref}.{number}", holder, tip, ref)
            case "hold":
                self._pay(ref, holder, "escrow", usd)
                outcome.acts[f"{ref}.1", "escrow", holder, usd] += 1
                outcome.entries[holder, f"{ref}.1", usd] += 1
