"""Judges a seed by the lines of the ledger. These are the rows of its violations:

    ending      a request has ended otherwise than in the reference, or not at all
    overpaid    the ledger has a payment too often, or one that a rule or an approver has refused
    unpaid      the ledger lacks a payment
    state       the state of an agent differs from the reference
    money       the balance in an agent's state differs from its balance in the ledger
    spend       the budget was charged another amount than the agents have spent
    doubt       an effect was in doubt, though no answer was lost and no process has died
    failure     an attempt has failed, though no fault was planted there and no process has died
    message     a message between agents has not ended as `done`
    hosts       two hosts have different outcomes

The death of a cell loses what it has leased from the budget. So `spend` is judged only for work that no death has met, and only
where its share of the budget is known: in a workflow's run, and on `aip.testing.platform`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from .generate import Job, job_of
from .reference import Outcome, expected

OUTSIDE = ("shop", "escrow", "treasury")  # These holders are no agents.

Fault = tuple[str, str]  # Its row and its text.


@dataclass(slots=True)
class Observed:
    """This record holds the lines and outcomes that the ledger has for one job."""

    outcome: Outcome = field(default_factory=Outcome)
    lines: list[list[Any]] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    has_met_death: bool = False


def observed(lines: Iterable[list[Any]]) -> defaultdict[str, Observed]:
    """Return the observations by job."""
    jobs = defaultdict[str, Observed](Observed)
    deaths, deaths_before, lost = 0, dict[str, int](), Counter[str]()
    for line in lines:
        kind, ref, *values = line
        if kind == "death":
            deaths += 1
            continue
        job = jobs[job_of(ref)]
        job.lines.append(line)
        is_excused = deaths > deaths_before.setdefault(job_of(ref), deaths)
        match kind, values:
            case "act", [source, target, usd]:
                job.outcome.acts[ref, source, target, usd] += 1
            case "entry", [holder, usd]:
                job.outcome.entries[holder, ref, usd] += 1
            case "note", [holder, text]:
                job.outcome.notes[holder, ref, text] += 1
            case "ended", [endings]:
                job.outcome.endings, job.has_met_death = endings, is_excused
            case "fault", [fault]:
                lost[ref] += fault.startswith("lost")
            case "doubt", _ if lost[ref]:
                lost[ref] -= 1
            case "doubt", _ if not is_excused:
                job.faults.append(("doubt", f"{ref} was in doubt for no reason"))
            case "failure", [text] if not is_excused:
                job.faults.append(("failure", f"an attempt has failed for no reason: {text}"))
            case "spent", [spent, due] if spent != due and not is_excused:
                job.faults.append(("spend", f"the budget was charged {spent} credits instead of {due}"))
            case "undone", [text]:
                job.faults.append(("message", text))
    return jobs


def settled(job: Job, seen: Observed) -> Outcome:
    """Return the outcome that all hosts must share. After a death, careless work may stop before its only payment."""
    if job.kind == "careless" and seen.has_met_death and not seen.outcome.acts:
        return replace(seen.outcome, acts=expected(job).acts)
    return seen.outcome


def faults_of(job: Job, seen: Observed) -> Iterator[Fault]:
    due, made = expected(job), settled(job, seen)
    if [ending.partition(": ")[0] for ending in made.endings] != due.endings:
        yield "ending", f"the requests end as {made.endings} instead of {due.endings}"
    if extra := made.acts - due.acts:
        yield "overpaid", f"the ledger has too many of {_listed(extra)}"
    if missing := due.acts - made.acts:
        yield "unpaid", f"the ledger lacks {_listed(missing)}"
    extra_state = [*_listed(made.entries - due.entries), *_listed(made.notes - due.notes)]
    missing_state = [*_listed(due.entries - made.entries), *_listed(due.notes - made.notes)]
    if extra_state or missing_state:
        yield "state", f"the states have too many of {extra_state}, and lack {missing_state}"
    gaps = Counter[str]()
    for _, source, target, usd in made.acts.elements():
        gaps[source] += usd
        gaps[target] -= usd
    for holder, _, usd in made.entries.elements():
        gaps[holder] += usd
    if wrong := {holder: usd for holder, usd in gaps.items() if usd and holder not in OUTSIDE}:
        yield "money", f"the states have so many USD more than the ledger: {wrong}"
    yield from seen.faults


def disagreement(job: Job, by_host: Sequence[tuple[str, Observed]]) -> Iterator[Fault]:
    """Compare the outcome on the last host with that on the first."""
    outcomes = [settled(job, seen) for _, seen in by_host]
    plain = [
        replace(outcome, endings=[ending.partition(": ")[0] for ending in outcome.endings])
        for outcome in outcomes
    ]
    if plain[-1] != plain[0]:
        yield "hosts", f"the outcome on {by_host[-1][0]} differs from that on {by_host[0][0]}"


def _listed(counts: Counter[Any]) -> list[Any]:
    return sorted(counts.elements())
