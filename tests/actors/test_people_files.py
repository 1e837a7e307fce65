"""How long the broker keeps people's files."""

import time

import pytest

from aip import File
from aip.actors.broker import files
from aip.messaging.chat_log import Chat
from aip.messaging.chats import ChatLimit

ADA = "client/user:ada"
CHAT, FORK = (Chat(ADA, id, "a", f"a/user:ada+{id * 32}", "", 0.0, 0.0, False) for id in "12")


async def test_a_sweep_leaves_what_a_conversation_a_day_or_open_work_holds(tmp_path):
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
    monkeypatch.setattr(files, "PERSON_BYTES_MAX", 10)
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
