"""A memory's relations as a graph of entities ("things"): finds an entity's neighbours and the path between two entities.

Entity names ignore case and extra spaces. A relation can be followed in both directions. An entity's neighbourhood reaches two
relations away, and closeness within it is personalized PageRank from that entity.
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
# Follow only this many of an entity's neighbours, newest first. Following more is slow, and they would rank far lower.
NEIGHBOURS_MAX = 50
PAGERANK_STEPS = 20  # Each step brings the ranks 15 % closer to convergence.
NAME_WORDS_MAX = 4  # The maximum number of words in an entity name that is recognized in a query.


class Near(NamedTuple):
    """An entity in the neighbourhood of the entities that a query names."""

    thing: str
    closeness: float  # The closest entity has a closeness of 1.
    relations: list[Relation]  # The relations between this entity and the previous entity on the path.
    path: tuple[str, ...]  # Alternating entities and relations, from the start to this entity.


class Relations:
    """A graph of relations, in which each edge is keyed by its relation's id."""

    def __init__(self) -> None:
        self._graph: nx.MultiDiGraph[str] = nx.MultiDiGraph()
        self._by_id: dict[int, Relation] = {}

    def add(self, relation: Relation) -> None:
        self._by_id[relation.id] = relation
        self._graph.add_edge(
            folded(relation.subject), folded(relation.object), key=relation.id, relation=relation
        )

    def remove(self, id: int) -> None:
        """Remove a relation if it exists, along with any entities left without relations."""
        if (relation := self._by_id.pop(id, None)) is None:
            return
        ends = {folded(relation.subject), folded(relation.object)}
        self._graph.remove_edge(folded(relation.subject), folded(relation.object), key=id)
        self._graph.remove_nodes_from([thing for thing in ends if not self._graph.degree(thing)])

    def find(self, subject: str, relation: str, object: str, limit: int) -> list[Relation]:
        """Return the relations that match these parts, newest first. "" matches anything."""
        start, wanted, end = folded(subject), folded(relation), folded(object)
        if (start and start not in self._graph) or (end and end not in self._graph):
            return []
        among: Iterable[Relation] = self._by_id.values()
        if start:
            among = (self._by_id[id] for _, _, id in self._graph.out_edges(start, keys=True))
        elif end:
            among = (self._by_id[id] for _, _, id in self._graph.in_edges(end, keys=True))
        matches = [
            edge
            for edge in among
            if (not wanted or folded(edge.relation) == wanted) and (not end or folded(edge.object) == end)
        ]
        return nlargest(limit, matches, key=_id)

    def path(self, start: str, end: str) -> list[Relation]:
        """Return the newest relation for each step of a shortest path between two entities, or [] if there is no path."""
        both_ways = self._graph.to_undirected(as_view=True)
        try:
            things = nx.bidirectional_shortest_path(both_ways, folded(start), folded(end))
        except nx.NodeNotFound, nx.NetworkXNoPath:
            return []
        return [max(self._between(a, b), key=_id) for a, b in pairwise(things)]

    def named(self, question: str) -> list[str]:
        """Return the known entities that a question mentions."""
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
        """Return the other entities that are within `HOPS` relations of the given entities."""
        starts = [thing for thing in map(folded, things) if thing in self._graph]
        visited: dict[str, Near] = {thing: Near(thing, 1.0, [], (thing,)) for thing in starts}
        frontier = list(starts)
        for _ in range(HOPS):
            reached = []
            for before in frontier:
                for thing in list(dict.fromkeys(nx.all_neighbors(self._graph, before)))[-NEIGHBOURS_MAX:]:
                    if thing not in visited:
                        between = list(self._between(before, thing))
                        path = (*visited[before].path, max(between, key=_id).relation, thing)
                        visited[thing] = Near(thing, 0.0, between, path)
                        reached.append(thing)
            frontier = reached[-NEIGHBOURS_MAX:]
        ranks = self._ranks(list(visited), starts)
        others = [near for thing, near in visited.items() if thing not in starts]
        closest = max((ranks[near.thing] for near in others), default=1.0)
        return [near._replace(closeness=ranks[near.thing] / closest) for near in others]

    def _ranks(self, things: list[str], starts: list[str]) -> dict[str, float]:
        """Compute PageRank personalized on `starts`. The implementation in networkx would require scipy."""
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
        """Export the graph as GraphML."""
        graph: nx.MultiDiGraph[str] = nx.MultiDiGraph()
        for edge in self._by_id.values():
            graph.add_edge(
                edge.subject,
                edge.object,
                key=edge.id,
                relation=edge.relation,
                at_s=edge.at_s,
                source=edge.source,
            )
        return "\n".join(nx.generate_graphml(graph))

    def _between(self, first: str, other: str) -> Iterator[Relation]:
        for start, end in ((first, other), (other, first)):
            for edge in (self._graph.get_edge_data(start, end) or {}).values():
                yield edge["relation"]


def _id(relation: Relation) -> int:
    return relation.id


def folded(name: str) -> str:
    return " ".join(name.casefold().split())
