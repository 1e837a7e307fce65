"""W11: previews, filters and searches of transcripts."""

from __future__ import annotations

from typing import Any

import pytest
from step_kit import RUN, Shard, work
from test_step_store import shard  # noqa: F401

from aip.errors import ApprovalNeeded, ErrorRecord
from aip.orchestration.stored_runs import transcript_reader
from aip.orchestration.stored_runs.transcript_reader import Viewer, has_words, preview, words_of
from aip.runtime.codec import encode
from aip.runtime.transcripts.files import TranscriptFiles
from aip.runtime.transcripts.transcript import (
    Attempt,
    Entry,
    Outcome,
    Request,
    StepBegun,
    StepEnded,
    Transcript,
    encode_entry,
)

# ruff: noqa: F811

BUG = ErrorRecord(
    "agent.failed", "KeyError: 'vat'", details={"location": "tools.py:7", "traceback": "tools.py"}
)


def turn(given: Any, error: ErrorRecord = BUG) -> list[Entry]:
    messages = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Asked directly"}]
    request = Request.of(1, encode({"messages": messages})).added_to(Request())
    return [
        Attempt(0, "clerk/a", "m-1", arguments=encode(given)),
        StepBegun(1, 0, "model", "", b"", "model/a", "chat", request=request),
        StepEnded(1, 0, encode({"text": "One moment."})),
        StepBegun(2, 0, "call", "", b"", "clerk/a", "lookup", request=encode({"invoice": 4711})),
        StepBegun(3, 0, "step", "query", b"", lane="#2"),
        StepEnded(3, 0, error=error),
        StepEnded(2, 0, error=error),
        Outcome(0, "succeeded", encode("Sorry.")),
    ]


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ({"prompt": " Pay\r\n\tit ", "history": ["earlier"]}, "Pay it"),
        ({"prompt": "ab " * 10_000}, "ab " * 53 + "…"),
        ({"scan": b"\xff", "page": 2}, '{"scan":"_w==","page":2}'),
        ({}, "Asked directly"),
    ],
    ids=["prompt", "long", "arguments", "guarded program"],
)
def test_a_preview_is_one_short_line(given: Any, shown: str) -> None:
    assert preview(Transcript(turn(given))) == shown


def test_arguments_that_cannot_be_shown_have_an_empty_preview() -> None:
    assert preview(Transcript([Attempt(0, "clerk/a", "m-1", arguments=b"\x91" * 600 + b"\x01")])) == ""


def test_a_search_matches_all_words_within_the_turns_own_text() -> None:
    said = Transcript(turn({"prompt": 'Müller, "Hauptstraße" 請求書', "history": ["earlier"]}))
    for found in ("MU\u0308LLER", '"hauptstrasse"', "請求", "moment 4711 lookup", "keyerror", "sorry"):
        assert has_words(said, words_of(found)), found
    for missed in ("müller meier", "earlier", "brief", "tools.py", "prompt", ".*"):
        assert not has_words(said, words_of(missed)), missed


async def test_a_failed_tool_is_marked_and_its_source_line_needs_access_to_runs(shard: Shard) -> None:
    broken, asking = work("broken", run=RUN), work("asking", person="user:bob")
    for one, error, state in (
        (broken, BUG, "succeeded"),
        (asking, ErrorRecord(ApprovalNeeded.code, ""), "waiting"),
    ):
        attempt, _ = await shard.steps.open(one)
        for at, entry in enumerate(turn({"prompt": "Pay"}, error)):
            await shard.steps.append(
                one.id, attempt, at, encode_entry(entry), state if isinstance(entry, Outcome) else "running"
            )
            shard.now += 1
    for _ in ("in the journal", "filed"):
        rows = shard.reader().transcripts()["transcripts"]
        assert [(row["failed_tools"], row["duration_s"]) for row in rows] == [(0, None), (1, 7)]
        assert shard.listed(state="tool_failed") == shard.listed(person="Ada") == [broken.id]
        assert shard.listed(state="waiting") == [asking.id]
        assert shard.listed(Viewer("", "user:ada"), person="bob") == []
        await shard.store.file()
    assert "tools.py:7" in str(shard.reader(Viewer("", "user:ada")).transcript(broken.id))
    assert "tools.py" not in str(shard.reader(Viewer("", "user:ada", has_tasks=False)).transcript(broken.id))
    shard.now += 31 * 86_400
    assert shard.listed(search="keyerror") == []


@pytest.mark.parametrize("total", [12, 120])
async def test_files_read_per_page_are_bounded(
    shard: Shard, monkeypatch: pytest.MonkeyPatch, total: int
) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(transcript_reader, "READ_MAX", 8)
    for number in range(total):
        await shard.attempt(work(str(number)), "hay" if number else "needle")
        shard.now += 1
    await shard.after(0)
    read, reads = TranscriptFiles.read, []
    monkeypatch.setattr(TranscriptFiles, "read", lambda files, id: reads.append(id) or read(files, id))
    assert len(shard.listed(limit=5)) == len(reads) == 5
    page = shard.reader().transcripts(search="needle")
    assert (page["transcripts"], len(reads)) == ([], 5 + 8)
    monkeypatch.setattr(transcript_reader, "READ_BYTES_MAX", 1)
    assert len(shard.listed()) == 1
    while page["next"]:
        page = shard.reader().transcripts(search="needle", before=page["next"])
    assert [row["preview"] for row in page["transcripts"]] == ["needle"]


async def test_a_period_and_a_key_read_no_transcripts_of_earlier_times_or_other_agents(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)
    orders = [work(str(number), agent=f"order@p/A{number % 2}") for number in range(20)]
    times = []
    for number, order in enumerate(orders):
        times.append(shard.now)
        await shard.attempt(order)
        await shard.attempt(work(f"other {number}"))
        await shard.after(1)
    read, reads = TranscriptFiles.read, []
    monkeypatch.setattr(TranscriptFiles, "read", lambda files, id: reads.append(id) or read(files, id))
    assert shard.listed(agent="order/A1", since_s=times[16]) == [orders[19].id, orders[17].id]
    assert set(reads) == {order.id for order in orders[16:]}


async def test_a_filter_and_its_cursor_show_nothing_of_other_people_and_projects(shard: Shard) -> None:
    people = [("user:ada", ""), ("user:bob", ""), ("user:ada", "acme"), ("user:ada", "")]
    works = [
        work(str(number), run=RUN, agent="order@p/A17", person=person, tenant=tenant, is_private=True)
        for number, (person, tenant) in enumerate(people)
    ]
    for each in works:
        await shard.attempt(each)
        await shard.after(1)
    ada = Viewer("", "user:ada")
    assert shard.listed(ada, agent="order/A17") == [works[3].id, works[0].id]
    assert shard.listed(Viewer("acme", "user:eve", is_admin=True), agent="order/A17") == [works[2].id]
    page = shard.reader(Viewer("", "user:eve", is_admin=True)).transcripts(agent="order/A17", limit=1)
    assert page["next"].endswith(works[3].id.removeprefix("w-"))
