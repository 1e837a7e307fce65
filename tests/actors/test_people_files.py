"""How long the broker keeps people's files."""

import time

import pytest

from aip import File
from aip.actors.broker import files
from aip.documents import Unreadable
from aip.messaging.chat_log import Chat
from aip.messaging.chats import ChatLimit
from aip.orchestration.artifact import ArtifactStore
from aip.runtime.partitions import digest_of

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
        files, "view_of", lambda data, name, *rest: parsed.append(name) or view_of(data, name, *rest)
    )
    kept = files.PeopleFiles(tmp_path)
    for _ in range(10):
        await kept.put(ADA, File("a", "123456"), True)
    with pytest.raises(ChatLimit):
        await kept.put(ADA, File("b", "12345"), False)
    assert parsed == ["a"]


@pytest.mark.parametrize(
    ("name", "data", "warning"),
    [
        ("a.csv", b"K\xf6ln;12", "Windows-1252 is assumed"),
        ("a.html", b"<p>K\xf6ln", "Windows-1252 is assumed"),
        ("a.eml", b"From: b\nContent-Type: text/csv; name=a.csv\n\nK\xf6ln", "Windows-1252 is assumed"),
        ("a.txt", "Köln".encode() + b"\xc3", "not valid Unicode"),
        ("a.txt", "Köln;12".encode("utf-16-le"), ""),
        ("a.html", "<meta charset=latin1><p>Köln".encode(), ""),
    ],
)
async def test_a_file_of_an_earlier_release_keeps_its_text(tmp_path, name, data, warning):
    ArtifactStore(tmp_path / digest_of(ADA)).put(data)
    await files.PeopleFiles(tmp_path).put(ADA, File("new.txt", "new"), True)
    kept = files.PeopleFiles(tmp_path)
    await kept.put(ADA, file := File(name, data), True)  # A front end sends its attachments again.
    document = (await kept.view(ADA, await kept.get(ADA, file.link))).document
    assert "Köln" in document.pages[0]
    assert [warning in item.what for item in document.left_out] == [True] * bool(warning)


async def test_a_new_file_in_an_undeclared_encoding_has_no_text_and_an_old_one_leaves_no_trace(tmp_path):
    old, new = File("old.csv", b"K\xf6ln"), File("new.csv", b"M\xfcnster")
    ArtifactStore(tmp_path / digest_of(ADA)).put(old.data)
    kept = files.PeopleFiles(tmp_path)
    with pytest.raises(Unreadable, match="not UTF-8"):
        await kept.put(ADA, new, True)
    await kept.put(ADA, new, False)
    later = files.PeopleFiles(tmp_path, lambda: time.time() + 86_400)
    assert "not UTF-8" in (await later.view(ADA, new)).problem
    await later.sweep(list)
    assert not any(old.sha256.encode() in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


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
