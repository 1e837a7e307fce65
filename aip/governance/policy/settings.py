"""The section `policy` of aip.yaml: the engines that may evaluate a policy."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from ...storage.settings.file import Section

NAME = "policy"
EngineChoice = Literal["both", "rego-cpp"]


class PolicySettings(Section):
    """The engines that evaluate the policy (SECURITY.md). A change takes effect at the next `aip policy reload` or `aip up`."""

    engine: Annotated[
        EngineChoice,
        Field(
            description="both: regorus decides once it agrees with rego-cpp. rego-cpp: regorus is never loaded."
        ),
    ] = "both"
