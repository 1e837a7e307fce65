"""A made-up run for tests of the console, with all that a page can show: a question, costs, tasks that run, wait and fail."""

from __future__ import annotations

from generators.console_scene import Outcome

from aip.errors import ErrorRecord
from aip.orchestration.machine import run_messages as msg

AGENTS = '''"""The agents of a release gate."""

import aip


class Lawyer(aip.Agent):
    """Sorts packages by their licence."""

    @aip.capability
    async def sort(self, wheels: list[dict], allow: list[str]) -> dict:
        groups = {name: [] for name in allow}
        for wheel in wheels:
            meta = wheel["metadata"]
            name = meta["License-Expression"]
            groups[name].append(wheel["name"])
        return groups
'''

# Each task with its agent and capability, the tasks before it, and its seconds.
TASKS: dict[str, tuple[str, list[str], float]] = {
    "inventory": ("surveyor.list", [], 15),
    "baseline": ("surveyor.list", [], 4),
    "policy": ("clerk.read", [], 4.4),
    "metadata": ("reader.parse", ["inventory"], 39),
    "dependencies": ("analyst.graph", ["inventory"], 3.4),
    "hashes": ("hasher.check", ["inventory"], 8.8),
    "behaviours": ("reader.scan", ["metadata"], 23),
    "native_code": ("reader.scan", ["metadata"], 3.2),
    "hooks": ("reader.scan", ["metadata"], 1.2),
    "advisories": ("tools.osv", ["dependencies"], 4.9),
    "reach": ("analyst.reach", ["dependencies"], 12),
    "origins": ("analyst.origins", ["hashes", "baseline"], 1.8),
    "ownership": ("analyst.owners", ["metadata"], 7.4),
    "licences": ("lawyer.sort", ["metadata", "policy"], 6.3),
    "secrets": ("reader.scan", ["behaviours"], 32),
    "network": ("reader.scan", ["behaviours"], 12),
    "sandbox": ("runner.try", ["native_code", "hooks"], 2.9),
    "provenance": ("analyst.prove", ["origins"], 1.5),
    "summarise": ("writer.write", ["ownership"], 900),
    "correlate": ("analyst.correlate", ["secrets", "network", "sandbox", "advisories", "reach"], 19),
    "review_a": ("judge.review", ["correlate"], 2.8),
    "review_b": ("judge.review", ["correlate"], 17),
    "review_c": ("judge.review", ["correlate"], 6),
    "verdict": ("judge.vote", ["review_a", "review_b", "review_c", "provenance"], 2.9),
    "report": ("writer.report", ["verdict", "summarise"], 3),
    "sign": ("signer.sign", ["approve", "report"], 1),
    "publish": ("publisher.push", ["sign"], 2),
}
PAID = {"judge", "writer"}


def plan() -> str:
    agents = {what.partition(".")[0] for what, _, _ in TASKS.values()}
    lines = [
        "apiVersion: aip/v3",
        "kind: Plan",
        "metadata: {name: release-gate}",
        "limits: {budget: {usd: 2}}",
        "defaults: {retry: {attempts: 1}}",
        "agents:",
        *(f'  {name}: {{use: "agents:{name.title()}"}}' for name in sorted(agents)),
        "tasks:",
        "  approve: {needs: [verdict], gate: {question: Ship this environment? 3 findings, none critical}}",
    ]
    for name, (what, needs, _) in TASKS.items():
        agent, _, capability = what.partition(".")
        given = (
            '{allow: [MIT, BSD-3-Clause, Apache-2.0], wheels: ["107 wheels"]}' if name == "licences" else "{}"
        )
        lines.append(
            f"  {name}: {{needs: [{', '.join(needs)}], agent: {agent}, capability: {capability}, with: {given}}}"
        )
    return "\n".join(lines).replace(
        "question: Ship this environment? 3 findings, none critical",
        'question: "Ship this environment? 3 findings, none critical"',
    )


def outcome(attempt: msg.Dispatch) -> Outcome:
    what, _, seconds = TASKS[attempt.task]
    if attempt.task == "licences":
        details = {"location": "agents.py:14"}
        return seconds, ErrorRecord("agent.failed", "KeyError: 'License-Expression'", details=details), 0
    return seconds, {"findings": 1}, 31_000 if what.partition(".")[0] in PAID else 0
