"""Finds the rules whose sums an earlier format has stored only under digests (`governance/policy/rule_series.py`).

The release that upgrades AIP may also edit a rule. So the first start reads the stored rules, before it deploys anything.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from aip.actors.records.run_spec import RunSpec, read_spec

from ..errors import AIPError
from ..governance.policy import rollout
from ..governance.policy.plan_rules import decode_rules
from ..governance.policy.rule_series import Series, series_of
from ..governance.policy.rules import Rule, RuleBook
from ..orchestration.stored_runs.index import RunIndex
from ..storage.settings import Home


def series_of_run(spec: RunSpec) -> set[Series]:
    rules = decode_rules(spec.rules or b"").rules
    return {series for rule in rules if (series := series_of(rule, spec.project, spec.plan))}


def stored_series(home: Home) -> set[Series]:
    """Return the series of the unfinished runs, of each plan's latest run, and of the stored policies."""
    rows, found = RunIndex(home).rows(), set[Series]()
    latest = {(row["project"], row["plan"]): row["run"] for row in reversed(rows)}
    for run in {*latest.values(), *(row["run"] for row in rows if row["finished_at_s"] is None)}:
        with suppress(AIPError):  # A run that cannot be read is listed as such.
            found |= series_of_run(read_spec(home, run))
    projects = {"", *(project or "" for project, _ in latest)}
    of_policies = (series_of(rule, project, "") for rule in _rules_of_policies(home) for project in projects)
    return found | {*filter(None, of_policies)}


def _rules_of_policies(home: Home) -> Iterator[Rule]:
    """Yield the rules of the earlier policies too, since this start may have activated an edited one."""
    versions = rollout.load_versions(folder := rollout.folder(home))
    for version in filter(None, (versions.active, *versions.good)):
        with suppress(AIPError):  # The guard reports a policy that cannot be read.
            yield from RuleBook(rollout.load_bundle(folder, version).data).rules
