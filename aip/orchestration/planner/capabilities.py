"""The capabilities that a plan can be made of, from the manifests of agents."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from ...errors import UsageError
from .goal_text import WordIndex, WordMatch

CAPABILITIES_MAX = 2_000
NAME_WEIGHT, DOC_WEIGHT, PARAMETER_WEIGHT = 3, 2, 1
DOC_CHARS_MAX = 2_000  # Only the start of a docstring is indexed, since it says what the capability does.


@dataclass(frozen=True, slots=True)
class Capability:
    """A capability of an agent.

    `agent` is the agent's name in the plan, or None if the registry finds the agent. `use` names the agent's class.
    """

    agent: str | None
    use: str
    name: str
    doc: str
    takes: Mapping[str, Any]  # The schema of its arguments.
    gives: Any  # The schema of its result.

    @property
    def key(self) -> str:
        return f"{self.agent}:{self.name}" if self.agent else self.name

    @property
    def parameters(self) -> Mapping[str, Any]:
        return self.takes.get("properties") or {}

    @property
    def summary(self) -> str:
        return self.doc.strip().partition("\n")[0]

    @property
    def required(self) -> tuple[str, ...]:
        return tuple(self.takes.get("required") or ())


class Capabilities:
    """All capabilities that the planner may use, in the order of their agents, searchable by words."""

    def __init__(self, capabilities: Iterable[Capability]) -> None:
        self.by_key: dict[str, Capability] = {}
        for capability in capabilities:
            self.by_key.setdefault(capability.key, capability)
        if len(self.by_key) > CAPABILITIES_MAX:
            raise UsageError(
                f"there are {len(self.by_key)} capabilities to plan with; the limit is {CAPABILITIES_MAX}",
                hint="name the agents to use: --agents agents.py",
            )

    def __len__(self) -> int:
        return len(self.by_key)

    def __iter__(self) -> Iterator[Capability]:
        return iter(self.by_key.values())

    @property
    def names(self) -> frozenset[str]:
        return frozenset(capability.name for capability in self)

    def named(self, name: str) -> list[Capability]:
        """Return the capabilities with this name, one for each agent that has it."""
        return [capability for capability in self if capability.name == name]

    def near(self, phrase: str) -> list[tuple[Capability, WordMatch]]:
        """Return the capabilities that share words with the phrase, best match first."""
        return [(self.by_key[match.name], match) for match in self.words.search(phrase)]

    @cached_property
    def words(self) -> WordIndex:
        return WordIndex({key: _texts(capability) for key, capability in self.by_key.items()})


def _texts(capability: Capability) -> list[tuple[str, int]]:
    described = (
        str(schema["description"])
        for schema in capability.parameters.values()
        if isinstance(schema, Mapping) and schema.get("description")
    )
    return [
        (capability.name, NAME_WEIGHT),
        (capability.doc[:DOC_CHARS_MAX], DOC_WEIGHT),
        (" ".join(capability.parameters), PARAMETER_WEIGHT),
        (" ".join(described), PARAMETER_WEIGHT),
    ]


def capabilities_of(manifests: Mapping[str, Mapping[str, Any]]) -> Capabilities:
    """Collect the capabilities from manifests keyed by `module:Class`. Agents with the same type name are numbered."""
    capabilities: list[Capability] = []
    names: set[str] = set()
    for use, manifest in manifests.items():
        name = str(manifest["type"]).partition("@")[0]
        number = 1
        while name in names:
            number += 1
            name = f"{manifest['type']}-{number}"
        names.add(name)
        capabilities += [
            _capability(name, use, key, declared) for key, declared in manifest["capabilities"].items()
        ]
    return Capabilities(capabilities)


def capabilities_of_registry(types: Iterable[Mapping[str, Any]]) -> Capabilities:
    """Collect the capabilities of a running platform's registry, using the newest version of each agent type."""
    newest: dict[str, Mapping[str, Any]] = {}
    for entry in types:
        newest[str(entry["type"]).partition("@")[0]] = entry
    return Capabilities(
        _capability(None, kind, name, declared)
        for kind, entry in newest.items()
        for name, declared in (entry.get("capabilities") or {}).items()
    )


def _capability(agent: str | None, use: str, name: str, declared: Mapping[str, Any]) -> Capability:
    return Capability(
        agent=agent,
        use=use,
        name=name,
        doc=str(declared.get("doc") or ""),
        takes=declared.get("input") or {},
        gives=declared.get("output", True),
    )
