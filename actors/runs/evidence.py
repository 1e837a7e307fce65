"""Derives reputation evidence about agents from an ended run's files (`aip/identity/evidence.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping

from aip.base.ids import record_name
from aip.base.system.listing import run_ids
from aip.errors import AIPError
from aip.governance.audit.feed import AuditFeed
from aip.identity.evidence import Address, marks_of
from aip.identity.outside_agents import record_of
from aip.identity.reputation import NO_EVIDENCE, Evidence, Marks
from aip.migrations.plans import stored_plan
from aip.orchestration.machine import run_events as ev
from aip.orchestration.parse.agents import REMOTE_AGENT
from aip.orchestration.plan import Plan
from aip.orchestration.stored_runs import VIEW_FILE
from aip.orchestration.views.stored_journal import events_in, loader
from aip.runtime.journal.log import journal_files
from aip.storage.settings import Home

from ..clients.registry import RegistryClient
from ..records.run_spec import Addresses, folder, read_spec, submitter_of

# The maximum size of a journal that is read. It holds over 100,000 attempts, which take seconds to read.
FILE_BYTES_MAX = 64 * 2**20
REPORT_S = 10.0  # How long a run's end waits to report evidence to a registry that may be restarting.


async def report_evidence(
    home: Home, run: str, owner: str, registry: RegistryClient, feed: AuditFeed
) -> None:
    """Report a run's ratings of its agents to the registry."""
    try:
        if (evidence := await asyncio.to_thread(evidence_of, home, run, owner)) is not None:
            await registry.report.within(REPORT_S)(evidence)
    except (AIPError, OSError) as error:  # Lost ratings can be recovered with `aip reputation rebuild`.
        feed.note("run.evidence_lost", run, {"error": str(error)[:1_000]})


def evidence_of(home: Home, run: str, owner: str) -> Evidence | None:
    """Return a run's ratings of its agents, or None if the run has not ended, rates no agent, or has too large a journal.

    `owner` is the platform's owner. Raises `AIPError` if the run's files cannot be read.
    """
    spec = read_spec(home, run)
    place = folder(home, run) / "journal"
    if sum(path.stat().st_size for path in journal_files(place)) > FILE_BYTES_MAX:
        return None
    events = events_in(place.parent)
    last = next(
        (event for event in reversed(events) if isinstance(event, ev.RunFinished | ev.RunRetried)), None
    )
    if not isinstance(last, ev.RunFinished):
        return None
    plan = stored_plan(spec.plan_source, spec.plan_file)
    addresses = Addresses(spec, plan).of
    marks = marks_of(plan, events, addresses, loader(home.artifacts))
    marks |= outside_marks(plan, marks, addresses, spec.project)
    submitter = submitter_of(home, spec)
    person = owner if submitter is None else submitter.person
    return Evidence(run, person, last.at_s, marks, sorted(set(spec.types.values()))) if marks else None


def outside_marks(plan: Plan, marks: Mapping[str, Marks], address: Address, project: str) -> dict[str, Marks]:
    """Return the ratings in `marks` that belong to remote A2A agents, keyed by a name derived from each agent's URL."""
    by_record: dict[str, Marks] = {}
    for name, agent in plan.agents.items():
        if agent.use == REMOTE_AGENT:
            totals = by_record.setdefault(record_of(agent.config["url"], project), {})
            for factor, mark in marks.get(record_name(address(name, 0)), {}).items():
                totals[factor] = totals.get(factor, NO_EVIDENCE).plus(mark)
    return {record: totals for record, totals in by_record.items() if totals}


def all_evidence(home: Home, owner: str) -> Iterator[Evidence]:
    """Yield the evidence of all ended runs, oldest first, skipping runs that cannot be read."""
    for place in map(home.runs.joinpath, run_ids(home.runs)):
        if (place / VIEW_FILE).is_file():
            try:
                evidence = evidence_of(home, place.name, owner)
            except AIPError, OSError:
                continue
            if evidence is not None:
                yield evidence


def weighs_reputation(plan: Plan) -> bool:
    """Return whether the plan's votes or auctions may depend on reputation. This is always assumed if agents can add tasks."""
    rules = [rule for task in plan.tasks.values() for rule in (task.vote, task.market) if rule is not None]
    return plan.limits.dynamic_tasks > 0 or any(rule.by_reputation for rule in rules)
