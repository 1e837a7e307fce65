"""The table that decides what each ending does to each kind of open thing."""

import re

import pytest

from aip.runtime import settlement
from aip.runtime.settlement import FATES, Ending, Fate, Open, fate, obstacle, settle


@pytest.mark.parametrize("ending", Ending)
def test_each_kind_has_one_fate(ending):
    assert sorted(kind for kinds in FATES[ending].values() for kind in kinds) == sorted(Open)


def test_the_essay_shows_the_table():
    rows = re.findall(r"^    \w[\w ]+?  +(\w+) +(\w+) +(\w+) +(\w+)$", settlement.__doc__, re.MULTILINE)
    assert rows == [tuple(fate(ending, kind).name.lower() for ending in Ending) for kind in Open]


def test_things_are_sorted_by_fate_in_their_order():
    kinds = {"a": Open.FINISHED_ITEM, "b": Open.UNFINISHED_ITEM, "c": Open.FINISHED_ITEM}
    settled = settle(Ending.FAILURE, kinds, kinds.get)
    assert (settled[Fate.COMPENSATE], settled[Fate.WITHDRAW], settled[Fate.REMOVE]) == (["a", "c"], ["b"], [])


def test_records_stay_while_anything_that_refers_to_them_does():
    assert obstacle(Ending.RETENTION, [Open.RESULT, Open.DEAD_LETTER]) is Open.DEAD_LETTER
    assert obstacle(Ending.DELETION, [Open.RESULT, Open.DEAD_LETTER]) is None
