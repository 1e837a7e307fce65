"""Evidence of an ended run on its agents, from its files (`aip/identity/evidence.py`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from aip.base.ids import record_name
from aip.errors import AIPError
from aip.identity.evidence import Address, marks_of
from aip.identity.outside_agents import record_of
from aip.identity.reputation import NO_EVIDENCE, Evidence, Marks
from aip.orchestration import run_events as ev
from aip.orchestration.parse import parse
from aip.orchestration.parse.agents import REMOTE_AGENT
from aip.orchestration.plan import Plan
from aip.orchestration.stored_journal import events_in, loader
from aip.orchestration.stored_runs import VIEW_FILE
from aip.runtime.journal.log import journal_files
from aip.storage.settings import DEFAULT_LIMITS, Home

from ..records.run_spec import Addresses, folder, read_spec, submitter_of

FILE_BYTES_MAX = 64 * 2**20  # Of a journal: more than 100,000 attempts, which take seconds to read.


def evidence_of(home: Home, run: str, owner: str) -> Evidence | None:
    """The evidence of a run; None if it has not ended, says nothing of agents, or is too long. `owner` is the platform's.

    Raises `AIPError` if its files cannot be read.
    """
    spec = read_spec(home, run)
    place = folder(home, run) / "journal"
    if sum(path.stat().st_size for path in journal_files(place)) > FILE_BYTES_MAX:
        return None
    events = events_in(place.parent)
    last = next((one for one in reversed(events) if isinstance(one, ev.RunFinished | ev.RunRetried)), None)
    if not isinstance(last, ev.RunFinished):
        return None
    plan = parse(spec.plan_source, spec.plan_file, DEFAULT_LIMITS)
    addresses = Addresses(spec, plan).of
    marks = marks_of(plan, events, addresses, loader(home.artifacts))
    marks |= outside_marks(plan, marks, addresses, spec.project)
    who = submitter_of(home, spec)
    person = owner if who is None else who.person
    return Evidence(run, person, last.at_s, marks, sorted(set(spec.types.values()))) if marks else None


def outside_marks(plan: Plan, marks: Mapping[str, Marks], address: Address, project: str) -> dict[str, Marks]:
    """The marks of outside agents by their A2A addresses, under which searches among agents know them."""
    found: dict[str, Marks] = {}
    for name, agent in plan.agents.items():
        if agent.use == REMOTE_AGENT:
            known = found.setdefault(record_of(agent.config["url"], project), {})
            for factor, mark in marks.get(record_name(address(name, 0)), {}).items():
                known[factor] = known.get(factor, NO_EVIDENCE).plus(mark)
    return {record: known for record, known in found.items() if known}


def all_evidence(home: Home, owner: str) -> Iterator[Evidence]:
    """The evidence of all ended runs, oldest first. Runs that cannot be read say nothing."""
    for place in sorted(home.runs.iterdir()) if home.runs.is_dir() else ():
        if (place / VIEW_FILE).is_file():
            try:
                found = evidence_of(home, place.name, owner)
            except (AIPError, OSError):
                continue
            if found is not None:
                yield found
