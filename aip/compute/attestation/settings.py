"""The `nodes` section of aip.yaml: the kinds of nodes that must pass attestation, and the rules for each kind."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

from pydantic import ConfigDict, Field

from ...storage.settings import Home
from ...storage.settings.file import Section, section

NAME = "nodes"


class NodeKind(Section):
    """The attestation settings of one kind of node.

    Ordinary nodes have the kind `agent`. A node with the Ray resource `NAME_slots` has the kind `NAME`, such as `confidential`.
    """

    attest: Annotated[
        str,
        Field(
            min_length=1, description="Rules for its evidence, a file in AIP_HOME (docs/operate/security.md)."
        ),
    ]


class NodeSettings(Section):
    """The nodes that must pass attestation to get the platform's keys. A changed setting applies to nodes that join later."""

    model_config = ConfigDict(
        extra="allow", json_schema_extra={"examples": [{"confidential": {"attest": "rules.yaml"}}]}
    )
    __pydantic_extra__: dict[str, NodeKind]


def rules_of(home: Home, kinds: Iterable[str]) -> list[Path]:
    """Return the paths of the attestation rules files for these kinds of nodes. Raises `SettingsInvalid`."""
    by_kind = section(home, NAME, NodeSettings).__pydantic_extra__
    return [home.root / Path(by_kind[kind].attest).expanduser() for kind in sorted(kinds) if kind in by_kind]
