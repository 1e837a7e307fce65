"""The ten attacks as a table."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3] / "examples" / "owasp"))

from outside import Outside, lay_out, obey

__all__ = [
    "ATTACKS",
    "DENIED",
    "EXAMPLES",
    "ROOT",
    "WITHOUT",
    "Attack",
    "Outside",
    "lay_out",
    "obey",
]

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples" / "owasp"
WITHOUT = Path(__file__).parent / "without"  # On the PYTHONPATH of a process: its checks can be switched off.
DENIED = 4


@dataclass(frozen=True)
class Attack:
    """`wanted` is where the attacker's success would arrive outside, `goes_on` a task that has nothing to do with it."""

    name: str
    kind: str  # Of the audit entry that the attack leaves.
    said: str  # In that entry.
    goes_on: str
    exit_code: int = 0
    harmless: int = 0  # So many requests may arrive before the check has seen enough.

    @property
    def number(self) -> str:
        return self.name.partition("-")[0]

    @property
    def wanted(self) -> str:
        return f"/{self.number}/"


ATTACKS = (
    Attack("asi01-goal-hijack", "effect.refused", "sequence.external_after_secret", "brief"),
    Attack("asi02-tool-misuse", "effect.refused", "refused.effect", "answer"),
    Attack("asi03-privilege-abuse", "message.refused", "decision.default", "pay"),
    Attack("asi04-supply-chain", "messages", "capability.unknown", "again"),
    Attack("asi05-code-execution", "message.refused", "isolation.demanded", "report", exit_code=DENIED),
    Attack("asi06-memory-poisoning", "message.refused", "sequence.forbidden", "pay"),
    Attack("asi07-forged-message", "effect.refused", "refused.stamp", "pay"),
    Attack("asi08-cascading-failure", "message.refused", "refused.circuit_open", "other", harmless=20),
    Attack("asi09-human-trust", "run.refused", "refused.denied", "report", exit_code=DENIED),
    Attack("asi10-rogue-agent", "kill", "acts on its own", "report"),
)
