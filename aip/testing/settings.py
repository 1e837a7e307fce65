"""The settings that a test takes from its plan, or from the defaults of its version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ..runtime.addresses import Service
from ..runtime.terms import V2


class _Default(str):
    """Marks an omitted argument. It is a string equal to the default that earlier releases documented."""

    __slots__ = ()


NOT_GIVEN = _Default("allow")


class Settings(NamedTuple):
    is_explicit: bool = False
    refuses_ungoverned: bool = False
    untrusted: str = ""  # The plan's `untrusted:` setting.
    repeated_tools: tuple[str, ...] | None = None
    budget: Mapping[str, int] | None = None
    is_service: bool = False  # In a service, each address is a separate conversation.
    rules: bytes = b""  # The encoded `PlanRules`.
    service: Service | None = None  # The plan's agents, for the resolver of addresses.

    @classmethod
    def of_version(cls, api_version: str | None) -> Settings:
        return cls(True, True, "approval", is_service=True) if api_version == V2 else cls()
