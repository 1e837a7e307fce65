"""Q16: conversations lie in the pages of their journal, and cost the same at any number and length."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from aip.errors import Corrupt
from aip.messaging import Message, Messages, chat_branches, chats, messages
from aip.messaging.chat_log import Chat, Output, Turn
from aip.messaging.chat_output import Answering
from aip.models.input.chat_history import Exchange, exchanges, state_of
from aip.runtime import codec
from aip.runtime.journal import paged_map
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.records import Record
from aip.runtime.journal.state_journal import StateJournal


class Store:
    def __init__(self, folder: Path) -> None:
        self.folder, self.now, self.written_bytes = folder, 10_000.0, 0
        self.open()

    def open(self) -> None:
        self.messages = Messages()
        self.chats = self.messages.chats
        self.journal = StateJournal(
            DiskStorage(self.folder, "test"),
            self.messages,
            form=messages.FORM,
            start_task=lambda sync: sync.close(),
        )

    async def restart(self, *, compacts: bool = True) -> None:
        if compacts:
            await self.journal.compact()
        await self.journal.close()
        self.open()

    def write(self, *written: tuple[int, bytes]) -> None:
        self.journal.append(*written)
        for kind, payload in written:
            self.written_bytes += len(payload)
            self.messages.apply(Record(0, 0, kind, payload))

    def talk(self, person: str, id: str, prompt: str, *parts: object) -> str:
        self.now = now = self.now + 1
        chat = self.chats.find(person, id) or Chat(person, id, "desk", "desk/k", "", now, now)
        turn, answering = f"m-{now}", Answering(Output())
        accepted = self.messages.accept(Message(turn, person, "desk/k", "ask_stream", b"", now))
        self.write(*accepted, *self.chats.send(chat, "desk/k", Turn(turn, prompt, now, is_detailed=True)))
        self.write(self.messages.begin(turn, now), *self.messages.surplus())
        for part in (*parts, {"answer": prompt.upper()}):
            answering.add(part)
            self.write(self.chats.say(turn, *answering.unsaved()))
            answering.saved()
        self.write(self.messages.done(turn, b"", now))
        return turn

    def on_disk(self) -> bytes:
        return b"".join(one.read_bytes() for one in self.folder.iterdir())


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.setattr(messages, "ANSWERED_BYTES_MAX", 0)
    monkeypatch.setattr(chats, "CACHED_BYTES_MAX", 10_000)
    return Store(tmp_path)


@pytest.mark.parametrize("seed", range(3))
async def test_the_map_is_a_sorted_dict_across_snapshots(
    store: Store, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paged_map, "PAGE_BYTES", 200)
    rng, known = random.Random(seed), {}
    for step in range(600):
        key, value = (
            bytes(rng.choices(b"\0ab\xff", k=rng.randint(1, 3))),
            rng.choice((None, b"", rng.randbytes(60))),
        )
        store.chats.map.put(key, value)
        known[key] = value
        if step % 100 == 0:  # A snapshot stands for at least one record.
            store.write(*store.messages.accept(Message(f"m-{step}", "ada", "desk/k", "ask", b"", 0.0)))
            await store.restart()
        assert store.chats.map.get(key[::-1]) == known.get(key[::-1])
        meant = [
            (one, value) for one, value in known.items() if one.startswith(key[1:]) and value is not None
        ]
        assert list(store.chats.map.scan(key[1:])) == sorted(meant)


async def test_memory_and_reads_stay_small_with_ten_times_the_conversations(store: Store) -> None:
    for count in (300, 3_000):
        for number in range(count):
            store.talk(f"p{number % 30}", f"c{count}-{number}", f"question {count} {number}")
        await store.restart()
        given = [Exchange(f"question {count} 7", f"QUESTION {count} 7", {})]
        assert (
            chat_branches.find(store.chats, "p7", "", "desk", given, "next", store.now).chat.id
            == f"c{count}-7"
        )
        assert store.chats.map._page.cache_info().misses <= 4
        assert len(store.messages.snapshot()) < 500 + 2 * count


async def test_late_turns_and_steps_write_as_many_bytes_as_early_ones(store: Store) -> None:
    def written(steps: int) -> int:
        before = store.written_bytes
        ids = [f"{step:04}" for step in range(steps)]
        calls = [
            ({"call": {"id": id, "name": "t", "arguments": {}}}, {"tool": "t", "id": id, "result": "r" * 900})
            for id in ids
        ]
        store.talk("ada", "c", "q" * 500, *(part for call in calls for part in call))
        return store.written_bytes - before

    sizes = [written(1) for _ in range(200)]
    assert sizes[199] == sizes[19]
    assert written(2_000) <= 10 * written(200)
    await store.restart()
    history = store.chats.history(store.talk("ada", "c", "next"))
    assert len(exchanges(history)[-1].details.work) == 400
    assert len(codec.encode(history)) < 4 * 2**20


async def test_a_deleted_conversation_leaves_nothing_and_a_state_outlives_a_crash(store: Store) -> None:
    store.talk("ada", "c", "a secret", {"state": {"basket": ["lamp"]}})
    await store.restart()
    store.talk("ada", "c", "another secret")
    await store.restart(compacts=False)
    assert state_of(store.chats.history(store.talk("ada", "c", "more"))) == {"basket": ["lamp"]}
    store.write(store.chats.delete(store.chats.get("ada", "c")))
    await store.restart()
    assert (list(store.chats.map.scan(b"")), b"secret" in store.on_disk().lower()) == ([], False)


async def test_a_damaged_page_is_named_and_costs_only_its_conversations(store: Store) -> None:
    for number in range(10):
        store.talk(f"p{number}", "c", f"text {number} " * 9_000)
    await store.restart()
    (page,) = (one for one in store.folder.iterdir() if b"text 3 " in one.read_bytes())
    page.write_bytes(page.read_bytes().replace(b"text 3", b"text 4", 1))
    with pytest.raises(Corrupt, match=page.name):
        store.chats.get("p3", "c")
    store.talk("p5", "c", "on")
    await store.restart()
    assert len(store.chats.get("p5", "c").turns) == 2
