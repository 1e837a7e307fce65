"""The settings that a test takes from its plan, or from the defaults of its version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ..base.versions import UNSTATED, VERSIONS, Behaviours
from ..runtime.addresses import Service


class _Default(str):
    """Marks an omitted argument. It is a string equal to the default that earlier releases documented."""

    __slots__ = ()


NOT_GIVEN = _Default("allow")


class Settings(NamedTuple):
    behaviours: Behaviours = UNSTATED
    refuses_ungoverned: bool = False
    untrusted: str = ""  # The plan's `untrusted:` setting.
    repeated_tools: tuple[str, ...] | None = None
    budget: Mapping[str, int] | None = None
    is_service: bool = False  # In a service, each address is a separate conversation.
    rules: bytes = b""  # The encoded `PlanRules`.
    service: Service | None = None  # The plan's agents, for the resolver of addresses.

    @classmethod
    def of_version(cls, api_version: str | None) -> Settings:
        given = VERSIONS[api_version] if api_version else UNSTATED
        return cls(given, True, "approval", is_service=True) if given.has_safe_defaults else cls(given)
