"""The settings that a test takes from its plan, and their defaults without one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ..runtime.addresses import Service


class Settings(NamedTuple):
    refuses_ungoverned: bool = True
    untrusted: str = "approval"  # The plan's `untrusted:` setting.
    repeated_tools: tuple[str, ...] | None = None
    budget: Mapping[str, int] | None = None
    is_service: bool = True  # In a service, each address is a separate conversation.
    rules: bytes = b""  # The encoded `PlanRules`.
    service: Service | None = None  # The plan's agents, for the resolver of addresses.
    step_limits_s: tuple[float, float] | None = None
