"""M7: Facts supersede each other by the time at which they were said, and a dialogue's recall prefers what holds now."""

from contextlib import closing

import pytest

from aip.memory.consolidation import facts_of
from aip.memory.embedding import load
from aip.memory.items import FACT, Item, Query
from aip.memory.search import MemorySearch
from aip.memory.store import MemoryStore

KIM = "user:kim"


def opened(folder):
    return MemoryStore(folder, lambda: MemorySearch(load("static")))


@pytest.fixture
def store(tmp_path):
    with closing(opened(tmp_path / "kim")) as store:
        yield store


def say(store, day, text, reply="Noted."):
    """Store an exchange in a session of its own. Returns the arguments with which its facts are stored."""
    session = f"day {day}"
    (id,) = store.remember([text], Item(0, "", day * 86_400.0, KIM, session=session))
    (answer,) = store.remember([reply], Item(0, "", day * 86_400.0 + 1, KIM, "support", session))
    return id, answer, session, ()


def note(store, exchange, text, *replaces):
    return store.remember_facts([{"text": text, "replaces": list(replaces)}], *exchange)


def facts(store):
    return [item.text for item in store.contents.current() if item.speaker == FACT]


def recalled(store, question):
    return [(item.text, found.outdated) for item, found in store.recall(Query(question, 5))]


def test_a_late_consolidation_of_an_old_message_replaces_nothing(store):
    rome, oslo = say(store, 1, "I live in Rome"), say(store, 2, "I live in Oslo")
    note(store, rome, "Lives in Rome.", *note(store, oslo, "Lives in Oslo."))
    assert facts(store) == ["Lives in Oslo."]
    assert ("I live in Rome", True) in recalled(store, "Where do I live?")


def test_a_person_can_move_back(store, tmp_path):
    last = []
    for day, town in enumerate(("Rome", "Oslo", "Rome")):
        last = note(store, say(store, day, f"I live in {town}"), f"Lives in {town}.", *last)
    store.close()
    with closing(opened(tmp_path / "kim")) as again:
        hits = recalled(again, "Where do I live?")
    assert hits[0] == ("Lives in Rome.", False)
    assert {("I live in Rome", False), ("I live in Oslo", True)} <= set(hits)


def test_a_retry_and_a_deleted_conversation_get_no_facts(store):
    first, second = say(store, 1, "I live in Rome"), say(store, 2, "I have a dog")
    note(store, first, "Lives in Rome.")
    store.erase_session("day 2")
    assert note(store, first, "Is a Roman.") == note(store, second, "Has a dog.") == []
    assert facts(store) == ["Lives in Rome."]
    assert [item.times for item in store.contents.items.values() if item.text == "Noted."] == [
        ((86_401.0, "day 1"),)
    ]


def test_each_order_that_confirmed_an_old_address_is_outdated(store):
    last = []
    for day, thing in enumerate(("lamp", "kettle")):
        last = note(store, say(store, day, f"Send the {thing} to Rose Street"), "Lives in Rose Street.")
    assert facts(store) == ["Lives in Rose Street."]
    assert not any(is_outdated for _, is_outdated in recalled(store, "lamp"))
    note(store, say(store, 5, "We moved"), "Has a flat on Elm Road.", *last)
    assert recalled(store, "lamp")[:2] == [
        ("Has a flat on Elm Road.", False),
        ("Send the lamp to Rose Street", True),
    ]


def test_a_model_replaces_only_facts_that_it_has_read():
    answer = {"facts": [{"text": "Lives in Oslo.", "replaces": [3, 4]}, {"text": " ", "replaces": [3]}]}
    assert facts_of(answer, [{"id": 3}]) == [{"text": "Lives in Oslo.", "replaces": [3]}]


def test_old_orders_do_not_crowd_out_a_corrected_address(store):
    for day, thing in enumerate(("lamp", "kettle", "rug", "chair", "mirror", "vase")):
        say(
            store,
            day,
            f"Please deliver the {thing} to my address, 12 Rose Street",
            f"The {thing} goes to 12 Rose Street.",
        )
    say(store, 9, "I have moved, my address is now 4 Elm Road")
    hits = [text for text, _ in recalled(store, "Please deliver a desk to my address")]
    assert "I have moved, my address is now 4 Elm Road" in hits[:3]
    assert sum("Please deliver" in text for text in hits) <= 3


def test_a_short_answer_to_two_questions_is_two_exchanges(store):
    vegetarian = note(store, say(store, 1, "yes", "Good."), "Is vegetarian.")
    note(store, say(store, 2, "yes", "I see."), "Is diabetic.")
    store.forget(vegetarian)
    assert [item.text for item in store.contents.items.values()] == ["yes", "I see.", "Is diabetic."]
