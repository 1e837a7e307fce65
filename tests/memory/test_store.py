"""What a memory keeps, corrects and forgets, over restarts: the store against a naive one."""

from __future__ import annotations

import errno
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from memory_kit import PlainIndex

from aip.errors import InvalidPayload, NotFound
from aip.memory import contents
from aip.memory.contents import MemoryFull
from aip.memory.items import Item, Query, Relation
from aip.memory.store import MemoryStore
from aip.runtime.journal.disk import DiskStorage, JournalHeld
from aip.runtime.journal.log import DiskFull


def item(person: str = "", **fields: object) -> Item:
    return Item(0, "", 1.0, person, **fields)  # type: ignore[arg-type]


def opened(folder: Path) -> MemoryStore:
    return MemoryStore(folder, PlainIndex)


def found(store: MemoryStore, question: str) -> list[str]:
    return [hit.text for hit, _ in store.recall(Query(question, 100))]


def bytes_below(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


def test_a_correction_replaces_and_the_history_has_both(tmp_path: Path) -> None:
    store = opened(tmp_path / "m")
    (old,) = store.remember(["Ada lives in Rome"], item("ada"))
    (new,) = store.remember(["Ada lives in Oslo"], item("ada"), [old])
    assert found(store, "lives") == ["Ada lives in Oslo"]
    assert [one.replaced_by for one in store.contents.items.values()] == [new, 0]
    # Whoever corrects by the old id means what is true now. A repeated attempt changes nothing.
    (newest,) = store.remember(["Ada lives in Bergen"], item("ada"), [old])
    assert store.remember(["Ada lives in Bergen"], item("ada"), [old]) == [newest]
    assert found(store, "lives") == ["Ada lives in Bergen"]
    store.close()
    assert found(opened(tmp_path / "m"), "lives") == ["Ada lives in Bergen"]


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("Ada owes 500 EUR", "  ada owes 500   EUR.", True),
        ("Zoe\u0308 likes tea", "Zoë likes tea", True),
        ("Ada owes 500 EUR", "Ada owes 5000 EUR", False),
        ("Ada likes nuts", "Ada does not like nuts", False),
        ("It costs -5", "It costs 5", False),
        ("Is it here?", "Is it here", False),
    ],
)
def test_duplicate_text_is_one_item_but_similar_text_is_not(
    tmp_path: Path, one: str, other: str, is_same: bool
) -> None:
    store = opened(tmp_path / "m")
    first, second = store.remember([one, other], item("ada"))
    assert (first == second) is is_same
    assert (store.remember([other], item("ada", importance=0.9)) == [first]) is is_same
    assert store.contents.items[second].importance == 0.9
    assert store.remember([one], item("bob")) != [first]


def test_earlier_times_are_bounded_and_keep_as_many_sessions_as_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contents, "EARLIER_MAX", 2)
    store = opened(tmp_path / "m")
    kept = []
    for at_s, session in enumerate("abbbcd"):
        store.remember(["hello"], Item(0, "", at_s, session=session))
        kept.append("".join(session for _, session in store.contents.items[1].times))
    assert kept == ["a", "ab", "abb", "abb", "abc", "bcd"]


def test_an_erasure_finds_a_person_in_an_earlier_session(tmp_path: Path) -> None:
    store = opened(tmp_path / "m")
    for session in ("call with ada@example.org", "friday"):
        store.remember(["hello"], item("bob", session=session))
    store.erase("ada@example.org")
    assert b"ada@" not in bytes_below(tmp_path)


def test_forgetting_an_item_removes_derived_items_and_relations(tmp_path: Path) -> None:
    store = opened(tmp_path / "m")
    a, b = store.remember(["Ada moved to Oslo", "Bob moved to Rome"], item())
    (both,) = store.remember(["Two people moved"], item(sources=(a, b)))
    edge = store.relate(Relation(0, "Ada", "lives in", "Oslo", 1.0, a))
    assert store.relate(Relation(0, "ada", "Lives in", "oslo", 2.0)) == edge
    assert store.forget([a]) == 3
    assert store.forget([a, both, edge]) == 0
    assert found(store, "moved") == ["Bob moved to Rome"]
    assert store.relations("", "", "", "", 10) == []
    with pytest.raises(NotFound):
        store.forget([edge + 1])


def test_an_erased_person_leaves_no_byte(tmp_path: Path) -> None:
    folder = tmp_path / "m"
    store = opened(folder)
    secret, ada = "a rare allergy", "ada@example.org"
    (old,) = store.remember([f"{secret} to nuts"], item(ada))
    store.remember([f"{secret} to seeds"], item(ada), [old])
    store.remember([f"Write to ADA@example.org about {secret}", "Bob likes adapters"], item("bob"))
    store.relate(Relation(0, ada, "has", secret, 1.0))
    assert secret.encode() in bytes_below(folder)
    assert len(store.erase(ada).gone) == 4
    assert store.erase(ada).gone == []
    left = bytes_below(folder).lower()
    assert secret.encode() not in left
    assert b"ada@" not in left
    assert found(opened_again(store, folder), "likes") == ["Bob likes adapters"]


def opened_again(store: MemoryStore, folder: Path) -> MemoryStore:
    store.close()
    return opened(folder)


@pytest.mark.parametrize("crashes", [False, True])
def test_forgotten_item_is_removed_from_disk_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crashes: bool
) -> None:
    monkeypatch.setattr("aip.memory.store.SNAPSHOT_RECORDS", 3)
    store = opened(tmp_path / "m")
    (one,) = store.remember(["a rare word"], item())
    store.remember(["another"], item())
    store.remember(["one more"], item())
    store.forget([one])
    assert b"rare" not in bytes_below(tmp_path)
    if crashes:
        del store
        store = opened(tmp_path / "m")
        store.remember(["and more"], item())
    store.close()
    assert b"rare" not in bytes_below(tmp_path)


def test_a_memory_without_contents_has_no_folder(tmp_path: Path) -> None:
    store = opened(tmp_path / "m")
    assert found(store, "anything") == []
    store.close()
    assert not (tmp_path / "m").exists()
    store.remember(["something"], item())
    assert store.erase("user:ada", "user:ada").is_whole
    assert not (tmp_path / "m").exists()


def test_full_memory_evicts_the_least_important_item(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contents, "ITEMS_MAX", 4)
    store = opened(tmp_path / "m")
    store.remember(["pinned one"], item(importance=0.0, pinned=True))
    store.remember(["important two"], item(importance=0.9))
    store.remember(["plain three", "plain four"], item())
    store.remember(["plain five"], item())
    kept = [one.text for one in store.contents.items.values()]
    assert kept == ["pinned one", "important two", "plain four", "plain five"]
    store.remember(["pinned two", "pinned three", "pinned four"], item(pinned=True))
    with pytest.raises(MemoryFull):
        store.remember(["one too many"], item())
    assert len(store.contents.items) == 4


def test_memory_stays_within_its_byte_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contents, "BYTES_MAX", 100)
    store = opened(tmp_path / "m")
    for number in range(10):
        store.remember([f"{number}" * 30], item())
    assert [one.text[0] for one in store.contents.items.values()] == ["7", "8", "9"]
    assert store.contents.size_bytes == 90


def test_a_full_disk_refuses_and_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = opened(tmp_path / "m")
    store.remember(["before"], item())

    def append(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(DiskStorage, "append", append)
        with pytest.raises(DiskFull):
            store.remember(["too much"], item())
        assert found(store, "before too much") == ["before"]
    store.remember(["after"], item())
    assert found(opened_again(store, tmp_path / "m"), "before after much") == ["after", "before"]


@pytest.mark.parametrize("text", ["", "  \n", "x" * 2**20])
def test_texts_that_cannot_be_kept_are_refused(tmp_path: Path, text: str) -> None:
    store = opened(tmp_path / "m")
    with pytest.raises(InvalidPayload):
        store.remember(["fine", text], item())
    assert not store.contents.items


def test_memory_has_one_writer_and_a_dropped_instance_releases_its_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.memory.store.HELD_WAIT_S", 0.0)
    store = opened(tmp_path / "m")
    store.remember(["something"], item())
    with pytest.raises(JournalHeld):
        opened(tmp_path / "m")
    del store
    assert found(opened(tmp_path / "m"), "something") == ["something"]


TEXTS = st.lists(st.sampled_from(["a b", "A  b", "b c", "c d e", "d", "e f", "f a"]), min_size=1, max_size=3)
PERSONS = st.sampled_from(["", "ada", "bob"])


class NaiveMemory(RuleBasedStateMachine):
    """Every answer equals that of a dictionary, whatever came before, also after a restart."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(tempfile.mkdtemp(prefix="memory-"))
        self.store = opened(self.folder / "m")
        self.known: dict[int, tuple[str, str]] = {}  # id -> person and words
        self.replaced: set[int] = set()
        self.last = 0

    @rule(texts=TEXTS, person=PERSONS, replaces=st.integers(0, 30))
    def remember(self, texts: list[str], person: str, replaces: int) -> None:
        old = [replaces] if 0 < replaces <= self.last and replaces in self.known else []
        person = person or (self.known[replaces][0] if old else "")  # A correction is about the same person.
        was_replaced = bool(old) and replaces in self.replaced
        ids = self.store.remember(texts, item(person), old)
        for id, text in zip(ids, texts, strict=True):
            one = person, text.casefold().replace("  ", " ")
            same = [
                other for other, known in self.known.items() if known == one and other not in self.replaced
            ]
            assert id == (same[0] if same else id)
            if not same:
                assert id > self.last
                self.last = max(self.last, id)
            self.known[id] = one
        if old and not was_replaced and replaces not in ids:
            self.replaced.add(replaces)
        elif was_replaced:
            self.replaced = {one.id for one in self.store.contents.items.values() if one.replaced_by}

    @rule(id=st.integers(1, 30))
    def forget(self, id: int) -> None:
        if id <= self.last:
            assert self.store.forget([id]) == (id in self.known)
            self.known.pop(id, None)
            self.replaced.discard(id)

    @rule(person=st.sampled_from(["ada", "bob"]))
    def erase(self, person: str) -> None:
        gone = {id for id, (whose, _) in self.known.items() if whose == person}
        assert {one.id for one in self.store.erase(person).gone} == gone
        self.known = {id: one for id, one in self.known.items() if id not in gone}
        self.replaced -= gone

    @rule(is_crash=st.booleans())
    def restart(self, is_crash: bool) -> None:
        if not is_crash:
            self.store.close()
        del self.store
        self.store = opened(self.folder / "m")

    @invariant()
    def equal(self) -> None:
        held = self.store.contents.items
        assert held.keys() == self.known.keys()
        assert list(held) == sorted(held)
        current = {id for id in self.known if id not in self.replaced}
        assert {hit.id for hit, _ in self.store.recall(Query("a b c d e f", 1_000))} == current
        assert self.store.contents.size_bytes == sum(len(one.text.encode()) for one in held.values())

    def teardown(self) -> None:
        del self.store
        shutil.rmtree(self.folder)


TestNaiveMemory = NaiveMemory.TestCase
TestNaiveMemory.settings = settings(max_examples=30, stateful_step_count=20, deadline=None)
