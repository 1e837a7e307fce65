"""Finds likely typos in rules: patterns that match no known capability but closely resemble one.

A policy also applies to plans that are not written yet, so a pattern without a match is not an error by itself.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from .rules import RuleBook, restricts

SIMILAR_MIN = 0.8  # The minimum similarity for a typo: that of a five-letter word with two letters swapped.


class KnownAgent(NamedTuple):
    names: tuple[str, ...]
    capabilities: Collection[str]


class Typo(NamedTuple):
    message: str
    suggestion: str
    agent: str  # The name of the agent whose capability the mistyped pattern probably means.


def typos(book: RuleBook, agents: Iterable[KnownAgent]) -> Iterator[Typo]:
    known = [(candidate.names, capability) for candidate in agents for capability in candidate.capabilities]
    listed = [(f"the rule {rule.name}", rule.capability) for rule in book.rules]
    listed += [(f"`untrusted.{key}`", getattr(book.untrusted, key)) for key in ("sources", "writes")]
    for place, pattern in ((place, text) for place, patterns in listed for text in patterns):
        if any(restricts([pattern], names, capability) for names, capability in known):
            continue
        agent, _, wanted = pattern.rpartition(".")
        near = {
            f"{name}.{meant}".lstrip("."): names[0]
            for names, capability in known
            if _is_near(wanted, meant := f"{capability[: len(wanted) - 1]}*" if "*" in wanted else capability)
            for name in (names if agent else ("",))
            if _is_near(agent.rpartition(".")[2], name.rpartition(".")[2])
        }
        for best in difflib.get_close_matches(pattern, near, n=1, cutoff=0):
            yield Typo(
                f"`{pattern}` of {place} matches no known capability", f"did you mean `{best}`?", near[best]
            )


def _is_near(word: str, other: str) -> bool:
    matcher = difflib.SequenceMatcher(None, word.lower(), other.lower())
    return matcher.quick_ratio() >= SIMILAR_MIN and matcher.ratio() >= SIMILAR_MIN
