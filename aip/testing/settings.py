"""The settings that a test takes from its plan, or from the defaults of its version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ..runtime.terms import V2


class Settings(NamedTuple):
    is_explicit: bool = False
    refuses_ungoverned: bool = False
    untrusted: str = ""  # This is the value of the label `PLAN_SETTING`.
    repeated_tools: tuple[str, ...] | None = None
    budget: Mapping[str, int] | None = None

    @classmethod
    def of_version(cls, api_version: str | None) -> Settings:
        return cls(True, True, "approval") if api_version == V2 else cls()
