"""The relations of a memory as a graph: what is related to a thing, and the way from one thing to another.

Things are the same whatever their case and spaces. A relation can be followed both ways. What is close to a thing is at most two
relations away, and the closer the more of these ways lead to it: PageRank on that neighbourhood, from the thing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import nlargest
from itertools import pairwise
from typing import NamedTuple

import networkx as nx
import numpy as np

from .items import Relation

HOPS = 2
NEIGHBOURS_MAX = (
    50  # The newest relations of a thing. Further ones would only take time: they would rank far below.
)
PAGERANK_STEPS = 20  # Each brings the ranks 15 % closer to their end.
NAME_WORDS_MAX = 4  # Of a thing that a question names.


class Near(NamedTuple):
    """A thing close to another one."""

    thing: str
    closeness: float  # 1 for the closest.
    relations: list[Relation]  # Between it and the thing before it on the way.
    path: tuple[str, ...]  # Things and relations, from the first thing to this one.


class Relations:
    """Relations by their ids, which are the keys of the graph's edges."""

    def __init__(self) -> None:
        self._graph: nx.MultiDiGraph[str] = nx.MultiDiGraph()
        self._by_id: dict[int, Relation] = {}

    def add(self, relation: Relation) -> None:
        self._by_id[relation.id] = relation
        self._graph.add_edge(
            folded(relation.subject), folded(relation.object), key=relation.id, relation=relation
        )

    def remove(self, id: int) -> None:
        """Remove a relation that is there, and things that have no other."""
        if (relation := self._by_id.pop(id, None)) is None:
            return
        ends = {folded(relation.subject), folded(relation.object)}
        self._graph.remove_edge(folded(relation.subject), folded(relation.object), key=id)
        self._graph.remove_nodes_from([thing for thing in ends if not self._graph.degree(thing)])

    def find(self, subject: str, relation: str, object: str, limit: int) -> list[Relation]:
        """Relations with these parts, the newest first; "" stands for any."""
        start, wanted, end = folded(subject), folded(relation), folded(object)
        if (start and start not in self._graph) or (end and end not in self._graph):
            return []
        among: Iterable[Relation] = self._by_id.values()
        if start:
            among = (self._by_id[id] for _, _, id in self._graph.out_edges(start, keys=True))
        elif end:
            among = (self._by_id[id] for _, _, id in self._graph.in_edges(end, keys=True))
        found = [
            one
            for one in among
            if (not wanted or folded(one.relation) == wanted) and (not end or folded(one.object) == end)
        ]
        return nlargest(limit, found, key=_id)

    def path(self, start: str, end: str) -> list[Relation]:
        """The newest relations along a shortest way between two things; none if there is no way."""
        both_ways = self._graph.to_undirected(as_view=True)
        try:
            things = nx.bidirectional_shortest_path(both_ways, folded(start), folded(end))
        except (nx.NodeNotFound, nx.NetworkXNoPath):
            return []
        return [max(self._between(a, b), key=_id) for a, b in pairwise(things)]

    def named(self, question: str) -> list[str]:
        """The things that a question names."""
        if not self._graph:
            return []
        words = [word.strip(".,;:!?\"'()").removesuffix("'s") for word in folded(question).split()]
        names = (
            " ".join(words[start : start + count])
            for count in range(1, NAME_WORDS_MAX + 1)
            for start in range(len(words) - count + 1)
        )
        return [name for name in dict.fromkeys(names) if name in self._graph]

    def near(self, things: Iterable[str]) -> list[Near]:
        """The things close to these, without themselves."""
        starts = [thing for thing in map(folded, things) if thing in self._graph]
        found: dict[str, Near] = {thing: Near(thing, 1.0, [], (thing,)) for thing in starts}
        frontier = list(starts)
        for _ in range(HOPS):
            reached = []
            for before in frontier:
                for thing in list(dict.fromkeys(nx.all_neighbors(self._graph, before)))[-NEIGHBOURS_MAX:]:
                    if thing not in found:
                        between = list(self._between(before, thing))
                        path = (*found[before].path, max(between, key=_id).relation, thing)
                        found[thing] = Near(thing, 0.0, between, path)
                        reached.append(thing)
            frontier = reached[-NEIGHBOURS_MAX:]
        ranks = self._ranks(list(found), starts)
        others = [near for thing, near in found.items() if thing not in starts]
        closest = max((ranks[near.thing] for near in others), default=1.0)
        return [near._replace(closeness=ranks[near.thing] / closest) for near in others]

    def _ranks(self, things: list[str], starts: list[str]) -> dict[str, float]:
        """PageRank from the starts. networkx's own needs scipy."""
        if not starts:
            return {}
        graph = nx.Graph(self._graph.subgraph(things))
        matrix = np.asarray(
            nx.google_matrix(graph, personalization=dict.fromkeys(starts, 1), nodelist=things)
        )
        ranks = np.full(len(things), 1 / len(things))
        for _ in range(PAGERANK_STEPS):
            ranks = ranks @ matrix
        return dict(zip(things, ranks.tolist(), strict=True))

    def graphml(self) -> str:
        """The graph for other tools, in GraphML."""
        graph: nx.MultiDiGraph[str] = nx.MultiDiGraph()
        for one in self._by_id.values():
            graph.add_edge(
                one.subject, one.object, key=one.id, relation=one.relation, at_s=one.at_s, source=one.source
            )
        return "\n".join(nx.generate_graphml(graph))

    def _between(self, one: str, other: str) -> Iterator[Relation]:
        for start, end in ((one, other), (other, one)):
            for edge in (self._graph.get_edge_data(start, end) or {}).values():
                yield edge["relation"]


def _id(relation: Relation) -> int:
    return relation.id


def folded(name: str) -> str:
    return " ".join(name.casefold().split())
