"""The `kill:` section of aip.yaml.

It sets how many operators must sign to lower a kill order. It also sets the triggers, which are conditions that issue an order
automatically.

A trigger is on by default only if no plan can set it off by mistake. If `reset_signers` is not set, the number of signatures
depends on the platform:

    platform                                       signatures   reason
    a single machine that started its own Ray      1            there is only one operator
    joined to a Ray cluster (`aip up --address`)   2            one stolen key must not lower an order

Once a data directory has been part of a cluster, its default stays at two signatures. Otherwise an operator could stop the
cluster and then lower an order alone.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from ...storage import stores
from ...storage.settings import Home
from ...storage.settings.file import Section, section

NAME = "kill"
SIGNERS_ON_LAPTOP, SIGNERS_ON_CLUSTER = 1, 2
# The kill levels that a trigger may issue. Only a person may issue higher levels.
Raised = Literal["throttle", "pause", "quarantine", "drain", "terminate"]

Level = Annotated[Raised, Field(description="The level of the kill order that it issues.")]
Rate = Annotated[float, Field(gt=0, description="The rate of a throttle, in turns a second.")]


class BreakerStorm(Section):
    """Triggers when many circuit breakers open at once, since a shared dependency is down and more work makes it worse."""

    # This is off by default, since a sensible threshold depends on the number of circuits.
    enabled: Annotated[bool, Field(description="Whether this trigger is on.")] = False
    circuits: Annotated[
        int, Field(ge=2, description="The number of distinct circuits that must open within `window_s`.")
    ] = 20
    window_s: Annotated[float, Field(gt=0, le=86_400, description="How far back it looks.")] = 10.0
    level: Level = "pause"
    rate: Rate = 1.0


class SpendRate(Section):
    """Triggers when a run spends faster than its limit, to stop the run before its budget is gone."""

    # This trigger is off by default, since no default spending rate would suit every platform.
    enabled: Annotated[
        bool, Field(description="Whether this trigger is on; it covers only runs whose plan has a budget.")
    ] = False
    per_minute: dict[str, int] = Field(
        default_factory=dict, description="The most of each unit that one run may spend: {tokens: 100000}."
    )
    level: Level = "pause"
    rate: Rate = 1.0


class AuditFailure(Section):
    """Issues a kill order when the audit log does not answer.

    Effects cannot start without the log. Without the kill order, more and more effects would pile up while they wait.
    """

    enabled: Annotated[bool, Field(description="Whether this trigger is on.")] = True
    after_s: Annotated[
        float, Field(gt=0, le=86_400, description="How long the audit log may not answer.")
    ] = 30.0
    level: Level = "quarantine"
    rate: Rate = 1.0


class LostQuorum(Section):
    """Triggers when a majority of the platform's mirrors is no longer reachable.

    Work that needs durable writes cannot continue then. The kill order holds back all other work too, until the majority is
    restored.
    """

    # This default applies only if aip.yaml has a `lost_quorum` section. Without that section, `Triggers` sets `enabled` to
    # false.
    enabled: Annotated[
        bool, Field(description="Whether this trigger is on; it needs mirrors.", examples=[False])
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
    """How many operators must sign to lower a kill order, and what issues one automatically. Changes apply within a second."""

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
    """Load the `kill:` section. Raises `SettingsInvalid`, which names the line and the setting."""
    return section(home, NAME, KillSettings)


def mark_as_cluster(home: Home) -> None:
    """Permanently mark this data directory as belonging to a cluster."""
    home.make()
    home.state.mkdir(exist_ok=True)
    stores.CLUSTER.at(home).touch(mode=0o600)


def is_cluster(home: Home) -> bool:
    return stores.CLUSTER.at(home).exists()


def signers_needed(home: Home, settings: KillSettings | None = None) -> int:
    """Return the number of operators who must sign a reset. Raises `SettingsInvalid`."""
    settings = settings or load(home)
    return settings.reset_signers or (SIGNERS_ON_CLUSTER if is_cluster(home) else SIGNERS_ON_LAPTOP)


def signers_lacking(home: Home) -> str:
    """Return a warning if too few operator keys are registered to lower a kill order, or else ""."""
    # This is imported late, so that reading the settings does not load cryptography.
    from .reset import operator_keys

    wanted, count = signers_needed(home), len(operator_keys(home))
    if wanted == 1 or count >= wanted:  # A sole operator's key is created by the first `aip kill --lift`.
        return ""
    return f"lowering a kill order takes {wanted} signatures here, and {count or 'no'} operator{'s' * (count != 1)} may sign"
