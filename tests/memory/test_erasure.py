"""An erasure takes what is a person's, lists what may be, and leaves what belongs to others."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import aip.testing
from aip.errors import InvalidPayload
from aip.memory import Memory
from aip.memory.contents import Contents, ItemsRecord, RelationRecord
from aip.memory.items import Item, Relation
from aip.memory.persons import Match, Person

LI = "li@example.org"
MENTIONS = {
    Match.CERTAIN: [
        (LI, "Write to li@example.org."),
        (LI, "<LI@Example.org>, mailto:li@example.org?subject=x"),
        (LI, "li@example.org's order"),
        (LI, "'li@example.org'"),
        (LI, "wei.li@example.org and li@example.org"),
        (LI, "请联系li@example.org谢谢"),
        ("12345@example.cn", "邮箱12345@example.cn"),
        (LI, "メールはli@example.orgです"),
        (LI, "li@example.org에게 보내세요"),
        (LI, "ติดต่อที่li@example.orgได้"),
        (LI, "راسل وli@example.org"),
        (LI, "\uff4c\uff49\uff20example\uff0eorg"),
        (f"user:{LI}", "ask li@example.org"),
        ("иван@пример.рф", "Пишите: ИВАН@пример.рф!"),
        ("jos\u00e9@example.org", "to jose\u0301@example.org"),
        ("张伟@example.cn", "邮箱 张伟@example.cn谢谢"),
        ("user:will", "approved by user:will: fine"),
        ("will", "user:will's parcel"),
        ("4711", "请问user:4711的订单"),
        ("cust-4711", "客户cust-4711的订单"),
        ("+4915112345678", "call +4915112345678."),
    ],
    Match.DOUBTFUL: [
        (LI, "wei.li@example.org"),
        (LI, "wei_li@example.org, o'li@example.org, 2li@example.org"),
        (LI, "li@example.org.cn"),
        ("伟@example.cn", "张伟@example.cn"),
        ("weiß@example.org", "weiss@example.org"),
        ("4711", "The refund of 4711.50 EUR"),
        ("4711", "customer 4711"),
        ("cust-4711", "cust-4711-b"),
        ("user:will", "The parcel will arrive"),
        ("user:will", "user:will.smith, user:will@example.org"),
        ("user:王伟", "请联系user:王伟明"),
        ("王伟", "请联系王伟确认"),
        ("Ada Lovelace", "Ada Lovelace wrote it"),
    ],
    Match.NO: [
        (LI, "ali@example.org"),
        (LI, "li@example.organic"),
        ("4711", "47110 and 14711"),
        ("user:will", "user:willow is willing"),
        ("иван", "Иванов"),
        ("a.b@example.org", "axb@example.org"),
    ],
}


@pytest.mark.parametrize(
    ("id", "text", "match"), [(*case, match) for match, cases in MENTIONS.items() for case in cases]
)
def test_a_mention_is_certain_only_where_the_whole_id_is_unmistakable(
    id: str, text: str, match: Match
) -> None:
    assert Person(id).in_text(text) is match


def test_an_address_is_never_certain_in_a_longer_one_and_always_between_spaces() -> None:
    rng = random.Random(1)

    def word(letters: str) -> str:
        return "".join(rng.choices(letters, k=rng.randint(1, 6)))

    for _ in range(2_000):
        letters = rng.choice(["abéß19", "жив7", "张伟ゆ", "민수", "عمر"])
        address = f"{word(letters)}@{word('abc')}.org"
        longer = rng.choice(
            [word(letters) + rng.choice(["", *".-+_'"]) + address, f"{address}.{word('abc')}"]
        )
        assert Person(address).in_text(f"to {longer} now") is not Match.CERTAIN, (address, longer)
        assert Person(address).in_text(f"{word(letters)} {address} {word(letters)}") is Match.CERTAIN


def contents_of(*all: Item | Relation) -> Contents:
    contents = Contents()
    for one in all:
        contents.fold(ItemsRecord([one]) if isinstance(one, Item) else RelationRecord(one))
    return contents


def erased(contents: Contents, person: str, memory: str = "shop") -> tuple[list[int], list[int]]:
    erasure = contents.decide_erase(person, memory)
    return [one.id for one in erasure.gone], [one.id for one in erasure.doubtful]


def test_items_are_erased_by_the_identity_of_their_person() -> None:
    persons = [LI, f"user:{LI.upper()}", f"wei.{LI}", f"张{LI}", "4711", "order:4711", "user:will", "will.i"]
    contents = contents_of(*(Item(id, "tea", 0, person) for id, person in enumerate(persons, 1)))
    assert erased(contents, LI) == ([1, 2], [])
    assert erased(contents, "4711") == ([5], [6])
    assert erased(contents, "Will") == ([7], [8])
    with pytest.raises(InvalidPayload):
        erased(contents, "user:")


def test_sessions_speakers_and_relations_of_others_stay() -> None:
    contents = contents_of(
        Item(1, "tea", 0, "bo", session="4711"),
        Item(2, "tea", 0, "bo", speaker="4711"),
        Item(3, "tea", 0, "4711"),
        Item(4, "all like tea", 0, sources=(1, 3)),
        Relation(5, "4711", "likes", "tea", 0),
        Relation(6, "4711", "is", "an order", 0, source=1),
        Relation(7, "the car", "costs", "4711", 0),
        Relation(8, "bo", "knows", "user:4711", 0),
    )
    assert erased(contents, "4711") == ([3, 4, 5, 8], [1, 2, 6, 7])


def test_a_shared_memory_with_the_name_of_a_person_is_not_theirs() -> None:
    one = [Item(1, "tea", 0, "ada@example.org"), Item(2, "milk", 0)]
    assert erased(contents_of(*one), "ada", "ada") == ([1, 2], [])
    assert erased(contents_of(*one), "user:support", "support") == ([], [1, 2])
    several = contents_of(*one, Item(3, "rum", 0, "support"))
    assert erased(several, "support", "support") == ([3], [1, 2])
    assert erased(several, "support", "user:support") == ([1, 2, 3], [])


def test_items_without_a_person_or_a_writer_are_counted() -> None:
    items = Item(1, "tea", 0), Item(2, "milk", 0, "bob"), Item(3, "rum", 0, writer="bob's digest")
    assert contents_of(*items).decide_erase("ada", "shop").anonymous == 1


async def test_a_dry_run_reports_what_the_erasure_then_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIP_HOME", str(tmp_path))
    async with aip.testing.platform(Memory) as p:
        await p.call("memory/shop", "remember", text="Likes tea", person="4711")
        await p.call("memory/shop", "remember", text="Owes 4711.50 EUR", person="7")
        dry = await p.call("memory/shop", "erase", person="4711", dry_run=True, report=True)
        assert dry == {
            "erased": 1,
            "doubtful": 1,
            "anonymous": 0,
            "erased_items": [{"id": 1, "text": "Likes tea", "person": "4711"}],
            "doubtful_items": [{"id": 2, "text": "Owes 4711.50 EUR", "person": "7"}],
        }
        assert len(await p.call("memory/shop", "history")) == 2
        assert await p.call("memory/shop", "erase", person="4711", report=True) == {**dry, "erased_items": []}
        assert [one["id"] for one in await p.call("memory/shop", "history")] == [2]
