"""The table of the matrix is complete, and the manual prints it."""

from itertools import product

from act_checks import CHECKS
from act_table import CELLS, OUTCOMES, SEMANTICS, TABLE, DoesNotApply, with_block
from healing_checks import HEALING_CHECKS
from once_checks import ONCE_CHECKS
from simulation.roads import ROADS


def test_each_road_has_exactly_one_cell_for_each_check():
    cells = [(road, check) for check, (_, row) in TABLE.items() for road in " ".join(row.values()).split()]
    assert sorted(cells) == sorted(product(ROADS, CHECKS | ONCE_CHECKS | HEALING_CHECKS))


def test_each_outcome_is_explained_and_occurs():
    assert {cell for cell in CELLS.values() if not isinstance(cell, DoesNotApply)} == OUTCOMES.keys()


def test_the_registry_says_of_each_road_what_the_table_says():
    for name, road in ROADS.items():
        assert road.has_doubts == (CELLS[name, "crash_after_act"] == "doubt"), name
        assert road.key is None or CELLS[name, "other_by_client"] != "acts twice, warns", name
        assert (road.record is None) == (CELLS[name, "equal_by_client"] == "acts twice"), name


def test_the_manual_has_the_current_table():
    page = SEMANTICS.read_text(encoding="utf-8")
    assert with_block(page) == page, "run scripts/generate/reference"
