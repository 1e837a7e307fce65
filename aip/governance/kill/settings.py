"""The section `kill:` of aip.yaml: how many operators sign a reset, and what raises orders automatically.

By default only those triggers are on that no plan can set off by mistake. Without `reset_signers` the number of signatures
depends on the platform:

    laptop     a platform with a Ray of its own, on this machine alone    1: there is one operator
    cluster    one that joined a Ray (`aip up --address`)                 2: one stolen key cannot lower an order

A home that was once a cluster's stays one: otherwise ending the platform would be a way around the second signature.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from ...storage import stores
from ...storage.settings import Home
from ...storage.settings.file import Section, section

NAME = "kill"
SIGNERS_ON_LAPTOP, SIGNERS_ON_CLUSTER = 1, 2
Raised = Literal["throttle", "pause", "quarantine", "drain", "terminate"]  # Only a person may raise more.

Level = Annotated[Raised, Field(description="The level of the kill order that it issues.")]
Rate = Annotated[float, Field(gt=0, description="The rate of a throttle, in turns a second.")]


class BreakerStorm(Section):
    """Many circuits open at once: something that they share is broken, and more work makes it worse."""

    # What is a storm depends on how many circuits there are.
    enabled: Annotated[bool, Field(description="Whether this trigger is on.")] = False
    circuits: Annotated[
        int, Field(ge=2, description="The number of distinct circuits that must open within `window_s`.")
    ] = 20
    window_s: Annotated[float, Field(gt=0, le=86_400, description="How far back it looks.")] = 10.0
    level: Level = "pause"
    rate: Rate = 1.0


class SpendRate(Section):
    """A run spends faster than anybody meant: it is stopped before its budget is gone."""

    # What is fast depends on the unit and its price.
    enabled: Annotated[
        bool, Field(description="Whether this trigger is on; it covers only runs whose plan has a budget.")
    ] = False
    per_minute: dict[str, int] = Field(
        default_factory=dict, description="The most of each unit that one run may spend: {tokens: 100000}."
    )
    level: Level = "pause"
    rate: Rate = 1.0


class AuditFailure(Section):
    """The audit log does not answer. Effects wait for it anyway; this says so, and keeps them from piling up."""

    enabled: Annotated[bool, Field(description="Whether this trigger is on.")] = True
    after_s: Annotated[
        float, Field(gt=0, le=86_400, description="How long the audit log may not answer.")
    ] = 30.0
    level: Level = "quarantine"
    rate: Rate = 1.0


class LostQuorum(Section):
    """The replicas have no majority. Durable work waits anyway; this holds the rest too, until the majority is back."""

    # Off as long as aip.yaml does not name this trigger (`Triggers`).
    enabled: Annotated[
        bool, Field(description="Whether this trigger is on; it needs several replicas.", examples=[False])
    ] = True
    after_s: Annotated[float, Field(gt=0, le=86_400, description="How long the majority may be lost.")] = 10.0
    level: Level = "quarantine"
    rate: Rate = 1.0


class Triggers(Section):
    """Conditions that issue a kill order automatically."""

    breaker_storm: BreakerStorm = BreakerStorm()
    spend_rate: SpendRate = SpendRate()
    audit_failure: AuditFailure = AuditFailure()
    lost_quorum: LostQuorum = LostQuorum(enabled=False)


class KillSettings(Section):
    """Signers who may lower a kill order, and conditions that issue one automatically. Changes apply within a second."""

    reset_signers: Annotated[
        int | None,
        Field(
            ge=1,
            le=16,
            description="Operators who must sign before an order is lowered. Without it 2 on a cluster, else 1.",
        ),
    ] = None
    triggers: Triggers = Triggers()


def load(home: Home) -> KillSettings:
    """Raises `SettingsInvalid` that names the line and the setting."""
    return section(home, NAME, KillSettings)


def mark_as_cluster(home: Home) -> None:
    """Mark this home as a cluster's for good."""
    home.make()
    home.state.mkdir(exist_ok=True)
    stores.CLUSTER.at(home).touch(mode=0o600)


def is_cluster(home: Home) -> bool:
    return stores.CLUSTER.at(home).exists()


def signers_needed(home: Home, settings: KillSettings | None = None) -> int:
    """The number of operators who must sign a reset. Raises `SettingsInvalid`."""
    settings = settings or load(home)
    return settings.reset_signers or (SIGNERS_ON_CLUSTER if is_cluster(home) else SIGNERS_ON_LAPTOP)


def signers_lacking(home: Home) -> str:
    """A sentence for operators if too few keys are registered to lower any order, else ""."""
    from .reset import operator_keys  # Imported here: readers of the settings need no cryptography.

    wanted, known = signers_needed(home), len(operator_keys(home))
    if wanted == 1 or known >= wanted:  # A single key is made by the first `aip kill --lift`.
        return ""
    return f"lowering a kill order takes {wanted} signatures here, and {known or 'no'} operator{'s' * (known != 1)} may sign"
