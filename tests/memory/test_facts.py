"""M7: Facts supersede each other by the time at which they were said, and a dialogue's recall prefers what holds now."""

from contextlib import closing

import pytest

from aip.memory.embedding import load
from aip.memory.fact_checks import checked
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
    assert ("Lives in Rome.", False) in hits[:2]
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
        ("Send the lamp to Rose Street", True),
        ("Has a flat on Elm Road.", False),
    ]


KNOWN = [
    "Lives in Rome.",
    "Wants prices in pounds.",
    "Is vegetarian.",
    "Smokes.",
    "Has a yoga class on Tuesday.",
    "Wohnt in Rom.",
]


def proposal(message, text, asked="", known=KNOWN, embedding="static"):
    """Check a fact that is to replace every known fact and one more. Returns the replaced facts, or None if it is refused."""
    facts = [{"id": id, "text": fact} for id, fact in enumerate(known)]
    exchange = {"message": message, "asked": asked, "at": "2026-05-08T14:00:00Z", "known": facts}
    accepted = checked([{"text": text, "replaces": [*range(len(known) + 1)]}], exchange, load(embedding))
    return [known[id] for id in accepted[0]["replaces"]] if accepted else None


@pytest.mark.parametrize(
    ("message", "text", "replaced"),
    [
        ("I gave up smoking in May", "Stopped smoking in May 2026.", ["Smokes."]),
        ("I am fully vegan now", "Is vegan.", ["Is vegetarian."]),
        ("Yoga is on Friday now", "Has yoga on Friday.", ["Has a yoga class on Tuesday."]),
        (
            "Ich bin nach Oslo gezogen",
            "Wohnt in Oslo.",
            [
                "Wohnt in Rom.",
            ],
        ),
        ("Send the lamp to Rome", "Lives in Rome.", ["Lives in Rome."]),
        ("My manager is Priya", "My manager is Priya.", []),
        ("My mother is in Porto", "Mother lives in Porto.", []),
        ("I pay 900 euros rent", "Has a yoga class on Tuesday.", None),
        ("I pay 900 euros rent", "Stopped smoking.", None),
        ("I pay 900 euros rent", "Pays 950 euros rent.", None),
        ("My yoga class has moved to Friday", "Has a yoga class on Tuesday.", None),
        ("I want prices in francs", "Wants prices in pounds.", None),
        ("I pay 900 euros rent", " ", None),
        ("I am allergic to peanuts", "Is allergic to shellfish.", None),
    ],
)
def test_a_fact_must_have_been_said_and_replaces_only_its_own_subject(message, text, replaced):
    assert proposal(message, text) == replaced


def test_a_short_answer_is_checked_with_its_question_and_words_suffice_without_embeddings():
    assert proposal("yes", "Lives in Oslo.", "Have you moved to Oslo?", embedding="none") == [
        "Lives in Rome."
    ]
    assert proposal("I am vegan", "Is vegan.", known=[]) == []


@pytest.mark.parametrize("limit", [1, 2, 5])
def test_facts_take_no_place_of_what_the_person_said(store, tmp_path, limit):
    said = [
        "My rent is 900 euros",
        "I rent a garage too",
        "The rent is due on Monday",
        "Rent went up in May",
        "I have a cat",
    ]
    with closing(opened(tmp_path / "plain")) as plain:
        for day, text in enumerate(said):
            say(plain, day, text, f"Understood: {text}")
            note(store, say(store, day, text, f"Understood: {text}"), f"The rent is {'very ' * day}high.")
        hits, without = (
            [
                (item.speaker, item.text, found.score)
                for item, found in one.recall(Query("What is the rent?", limit))
            ]
            for one in (store, plain)
        )
    assert hits[0] == without[0]
    assert [hit for hit in hits if not hit[0]] == [hit for hit in without if not hit[0]]


@pytest.mark.parametrize("question", ["What am I allergic to?", "List my allergies"])
def test_the_successors_of_wrongly_outdated_words_push_no_words_out(store, question):
    oslo = note(store, say(store, 1, "I live in Oslo"), "Lives in Oslo.")
    note(store, say(store, 2, "I live in Bergen"), "Lives in Bergen.", *oslo)
    said = [f"I am allergic to {cause}" for cause in ("peanuts", "penicillin", "latex")]
    known = [id for text in said for id in note(store, say(store, 3, text), text.replace("I am", "Is"))]
    note(store, say(store, 4, "My son is allergic to cats"), "Son is allergic to cats.", *known)
    assert set(said) <= {text for text, _ in recalled(store, question)}


def test_a_wrong_replacement_leaves_the_persons_words_first(store):
    rent = note(store, say(store, 1, "My rent is 900 euros"), "Pays 900 euros rent.")
    note(store, say(store, 2, "I have a cat"), "Has a cat.", *rent)
    assert recalled(store, "What is my rent?")[0] == ("My rent is 900 euros", True)


def test_a_fact_precedes_the_words_that_it_corrects_if_it_answers_the_question(store):
    rome = note(store, say(store, 1, "I live in Rome"), "Lives in Rome.")
    note(store, say(store, 2, "We moved to Oslo"), "Lives in Oslo.", *rome)
    assert recalled(store, "Where do I live?")[:2] == [("Lives in Oslo.", False), ("I live in Rome", True)]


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
