"""Relations are found by any of their parts, and lead from one thing to another."""

from __future__ import annotations

import networkx as nx

from aip.memory.items import Item, Query, Relation
from aip.memory.relations import Relations
from aip.memory.search import MemorySearch

STATEMENTS = [
    ("Ada", "lives in", "Rome"),
    ("Ada", "lives in", "Oslo"),
    ("Ada", "works for", "Acme"),
    ("Bob", "works for", "ACME"),
    ("Bob", "has", "cat"),
    ("Eve", "has", "dog"),
]


def search() -> MemorySearch:
    made = MemorySearch()
    for id, (subject, relation, thing) in enumerate(STATEMENTS, 1):
        made.relate(Relation(id, subject, relation, thing, at_s=float(id)))
    return made


def found(search: MemorySearch, **parts: str | int) -> list[int]:
    return [relation.id for relation in search.relations(**parts)]  # type: ignore[arg-type]


def test_any_part_may_be_left_out_and_the_newest_comes_first() -> None:
    made = search()
    assert found(made, subject="ada", relation="Lives  in") == [2, 1]
    assert found(made, object="acme") == [4, 3]
    assert found(made, subject="Bob", object="cat") == [5]
    assert found(made, relation="has") == [6, 5]
    assert found(made, limit=2) == [6, 5]
    assert found(made, subject="nobody") == found(made, subject="Ada", object="cat") == []


def test_the_path_between_two_things_follows_relations_both_ways() -> None:
    made = search()
    assert found(made, subject="Oslo", to="cat") == [2, 3, 4, 5]
    assert found(made, subject="Oslo", to="dog") == found(made, subject="Oslo", to="nowhere") == []


def test_removing_a_relation_also_removes_orphaned_entities() -> None:
    made = search()
    made.unrelate(4)
    made.unrelate(4)
    assert found(made, subject="Oslo", to="cat") == []
    assert found(made, object="ACME") == [3]


def test_item_related_to_a_named_entity_is_found_with_its_path() -> None:
    made = search()
    made.relate(Relation(7, "Acme", "is based in", "Bergen", at_s=7.0, source=20))
    made.add([Item(20, "The office moved there in May", at_s=0.0), Item(21, "Rain all day", at_s=0.0)])
    for query in (Query("Which city does Bob's employer call home?"), Query("home town?", near="bob")):
        (hit,) = made.search(query)
        assert (hit.id, hit.weak) == (20, False)
        assert hit.path == ("bob", "works for", "acme", "is based in", "bergen")
        assert hit.reasons["relation"] > 0


def test_entity_with_more_paths_is_closer() -> None:
    relations = Relations()
    for id, (subject, thing) in enumerate(
        [("a", "b"), ("a", "c"), ("b", "d"), ("c", "d"), ("b", "e"), ("e", "f")], 1
    ):
        relations.add(Relation(id, subject, "knows", thing, at_s=0.0))
    near = {one.thing: one.closeness for one in relations.near(["A"])}
    assert near.keys() == {"b", "c", "d", "e"}
    assert near["d"] > near["e"]
    assert max(near.values()) == 1


def test_multi_word_entities_are_found_in_a_question() -> None:
    relations = Relations()
    relations.add(Relation(1, "New York City", "has", "Ada", at_s=0.0))
    assert relations.named("Is Ada's flat in 'new york city'?") == ["ada", "new york city"]


def test_networkx_reads_the_exported_graphml() -> None:
    graph = nx.parse_graphml(search().graphml(), force_multigraph=True)
    assert graph.number_of_edges() == len(STATEMENTS)
    assert {edge["relation"] for edge in graph.get_edge_data("Bob", "ACME").values()} == {"works for"}
