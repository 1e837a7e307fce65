"""How long the broker keeps people's files."""

import time

import pytest

from aip import File
from aip.actors.broker import files
from aip.messaging.chat_log import Chat
from aip.messaging.chats import ChatLimit
from aip.orchestration.artifact import ArtifactStore

ADA = "client/user:ada"
CHAT, FORK = (Chat(ADA, id, "a", f"a/user:ada+{id * 32}", "", 0.0, 0.0, False) for id in "12")


async def test_a_sweep_keeps_files_that_are_recent_or_still_referenced(tmp_path):
    now = time.time()
    kept = files.PeopleFiles(tmp_path, lambda: now)
    _, called, said = stored = [File(name, name) for name in ("unsent", "called", "said")]
    for file in stored:
        await kept.put(ADA, file, True)
    kept.hold(ADA, "", [called.link])
    kept.hold(ADA, CHAT.key, [said.link])
    kept.hold(ADA, FORK.key, [], CHAT.key)
    kept.release(CHAT)

    async def left(days, *busy):
        nonlocal now
        now += days * 86_400
        await kept.sweep(lambda: busy)
        return [one.name for one in stored if list(tmp_path.rglob(one.sha256[2:]))]

    assert await left(0) == ["unsent", "called", "said"]
    assert await left(29) == await left(3, ADA) == ["called", "said"]
    assert await left(1) == ["said"]
    kept.release(FORK)  # And a crash before its files are erased.
    assert await left(1) == []


async def test_a_file_counts_once_toward_the_limit_and_is_parsed_once(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "PERSON_BYTES_MAX", 2 * files.BLOCK_BYTES - 1)
    parsed, view_of = [], files.view_of
    monkeypatch.setattr(
        files, "view_of", lambda data, name, page: parsed.append(name) or view_of(data, name, page)
    )
    kept = files.PeopleFiles(tmp_path)
    for _ in range(10):
        await kept.put(ADA, File("a", "123456"), True)
    with pytest.raises(ChatLimit):
        await kept.put(ADA, File("b", "12345"), False)
    assert parsed == ["a"]


async def test_a_workspace_outside_chats_stays_a_month_and_while_its_run_is_open(tmp_path):
    now, ended = time.time(), set()
    kept = files.PeopleFiles(tmp_path, lambda: now)
    for holder in ("work-a", "work-b.r-1"):
        refs = await kept.put_objects(ADA, [holder.encode()])
        (store := kept.store_of(ADA)).hold(holder, refs)

    async def left(days):
        nonlocal now
        now += days * 86_400
        await kept.sweep(tuple, ended.__contains__)
        return sorted(store.read(one.sha256) for one in store.objects())

    assert (await left(29), await left(2)) == ([b"work-a", b"work-b.r-1"], [b"work-b.r-1"])
    ended.add("r-1")
    assert await left(1) == []


def test_a_note_that_a_crash_has_cut_anywhere_is_whole_or_missing(tmp_path):
    store = ArtifactStore(tmp_path)
    store.hold("chat", [ref := store.put(b"tree")], "turn key first")
    whole = (file := tmp_path / "refs" / "chat").read_bytes()
    for size in range(len(whole) + 1):
        file.write_bytes(whole[:size])
        before = store.notes_of("chat")
        store.hold("chat", [], "turn key second")
        assert store.notes_of("chat") == [*before, "turn key second"]
        assert before == [] or (before, store.held_by("chat")) == (["turn key first"], {ref.sha256})
