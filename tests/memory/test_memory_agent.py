"""The agent `memory/NAME`: what agents and people call, in one process without Ray."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import aip
import aip.testing
from aip.errors import InvalidPayload, NotFound, UsageError
from aip.memory import Memory


class Friend(aip.Agent):
    """Keeps what it is told in memories."""

    @aip.capability
    async def tell(self, whose: str, text: str, ctx: aip.Context) -> int:
        id: int = await ctx.memory(whose).remember(text=text, person=whose, session="friday")
        return id

    @aip.capability
    async def own(self, text: str, ctx: aip.Context) -> list[dict[str, Any]]:
        await ctx.memory().remember(text=text)
        found: list[dict[str, Any]] = await ctx.memory().recall(query=text)
        return found


class Vault(aip.Agent):
    @aip.capability
    async def open(self, ctx: aip.Context) -> str:
        await ctx.data_labels("secret")
        return "the code is 1234"

    @aip.capability
    async def seen(self, ctx: aip.Context) -> list[str]:
        return list(await ctx.data_labels())


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("AIP_HOME", str(tmp_path))
    return tmp_path


@asynccontextmanager
async def platform() -> AsyncIterator[aip.testing.TestPlatform]:
    async with aip.testing.platform(Memory, Friend, Vault) as running:
        running.is_service = False  # As in a run, all calls share one session.
        yield running


async def test_remembered_items_survive_a_restart() -> None:
    """M1, M3."""
    async with platform() as p:
        old = await p.call("friend/any", "tell", whose="ada@example.org", text="Ada lives in Rome")
        memory = "memory/ada@example.org"
        new = await p.call(memory, "remember", text="Ada moved to Oslo", replaces=old)
        again = {"text": ["Ada moved to Oslo", "Ada has a dog"], "person": "ada@example.org"}
        assert await p.call(memory, "remember", **again) == [new, new + 1]
    async with platform() as p:
        (hit,) = await p.call(memory, "recall", query="moved to Oslo", limit=1)
        assert (hit["id"], hit["text"], hit["run"], hit["weak"]) == (
            new,
            "Ada moved to Oslo",
            "r-test",
            False,
        )
        assert hit["reasons"]["words"] > 0.2
        assert await p.call(memory, "recall", query="Rome") == []
        first, *_ = await p.call(memory, "history", session="friday")
        assert (first["text"], first["replaced_by"], first["person"]) == (
            "Ada lives in Rome",
            new,
            "ada@example.org",
        )
        assert await p.call(memory, "forget", ids=[hit["id"]]) == 1
        assert await p.call(memory, "recall", query="Oslo") == []
        with pytest.raises(NotFound):
            await p.call(memory, "item", id=new)
        assert [one["name"] for one in await p.call("memory/any", "memories")] == ["ada@example.org"]


async def test_agents_own_memory_is_private(home: Path) -> None:
    async with platform() as p:
        (hit,) = await p.call("friend/bo", "own", text="a riddle")
        assert hit["text"] == "a riddle"
        assert len(await p.call("friend/bo", "own", text="a riddle")) == 1
        assert await p.call("memory/any", "recall", query="riddle") == []
    assert [path.name for path in (home / "memory" / "default").iterdir()] == ["bo"]


async def test_relations_are_found_by_any_part_and_as_a_path() -> None:
    async with platform() as p:
        source = await p.call("memory/m", "remember", text="Ada lives in Oslo, the capital of Norway")
        first = await p.call(
            "memory/m", "relate", subject="Ada", relation="lives in", object="Oslo", source=source
        )
        second = await p.call(
            "memory/m", "relate", subject="Oslo", relation="is in", object="Norway", source=source
        )
        (found,) = await p.call("memory/m", "relations", object="oslo")
        assert (found["id"], found["subject"], found["source"]) == (first, "Ada", source)
        path = await p.call("memory/m", "relations", subject="Ada", to="Norway")
        assert [one["id"] for one in path] == [first, second]
        page = await p.call("memory/m", "relations", after=first)
        assert [one["id"] for one in page] == [second]
        assert "lives in" in await p.call("memory/m", "graph")
        assert await p.call("memory/m", "forget", ids=[source]) == 3
        assert await p.call("memory/m", "relations") == []


@pytest.mark.parametrize(
    ("capability", "arguments"),
    [
        ("remember", {"text": ""}),
        ("remember", {"text": "x" * 2**20}),
        ("remember", {"text": []}),
        ("remember", {"text": "x", "importance": 2}),
        ("remember", {"text": "x", "person": "x" * 300}),
        ("recall", {"query": " "}),
        ("recall", {"query": "x" * 10_000}),
        ("recall", {"query": "x", "limit": 0}),
        ("recall", {"query": "x", "limit": 10**9}),
        ("recall", {"query": "x", "since": "last week"}),
        ("relate", {"subject": "a", "relation": "", "object": "b"}),
        ("relations", {"to": "b"}),
        ("erase", {"person": ""}),
        ("relations", {"subject": "Ada", "after": 3}),
        ("relations", {"subject": "Ada", "relation": "knows", "to": "Oslo"}),
    ],
)
async def test_bad_input_is_a_typed_error(capability: str, arguments: dict[str, Any]) -> None:
    async with platform() as p:
        with pytest.raises(InvalidPayload):
            await p.call("memory/m", capability, **arguments)
        assert await p.call("memory/m", "history") == []


@pytest.mark.parametrize("question", ['"', "a OR", "NEAR(x y)", "*", "text:x -y", "'; DROP", "(", "\x00"])
async def test_operators_in_a_question_are_only_characters(question: str) -> None:
    async with platform() as p:
        await p.call("memory/m", "remember", text="x marks the spot")
        assert isinstance(await p.call("memory/m", "recall", query=question), list)


async def test_unknown_ids_are_refused_and_others_stay() -> None:
    async with platform() as p:
        one = await p.call("memory/m", "remember", text="one")
        for capability, arguments in (
            ("forget", {"ids": [one, 99]}),
            ("remember", {"text": "two", "replaces": 99}),
            ("remember", {"text": "two", "sources": [99]}),
        ):
            with pytest.raises(NotFound):
                await p.call("memory/m", capability, **arguments)
        assert len(await p.call("memory/m", "history")) == 1


async def test_time_filter_takes_a_date_or_a_timestamp() -> None:
    async with platform() as p:
        await p.call("memory/m", "remember", text="a word")
        (item,) = await p.call("memory/m", "history")
        day = item["at"][:10]
        assert await p.call("memory/m", "recall", query="word", since=day, until=day)
        assert not await p.call("memory/m", "recall", query="word", until="2020-01-01")
        assert await p.call("memory/m", "history", since=item["at"])


async def test_damaged_memory_raises_corrupt_and_others_keep_working(home: Path) -> None:
    async with platform() as p:
        for name in ("one", "two"):
            for number in range(3):
                await p.call(f"memory/{name}", "remember", text=f"thing {number}")
    (segment,) = (home / "memory" / "default" / "one").glob("segment-*")
    data = bytearray(segment.read_bytes())
    data[80] ^= 255
    segment.write_bytes(data)
    async with platform() as p:
        with pytest.raises(aip.AIPError) as told:
            await p.call("memory/one", "recall", query="thing")
        assert told.value.code == "state.corrupt"
        assert len(await p.call("memory/two", "recall", query="thing")) == 3


async def test_an_erased_person_is_in_no_file(home: Path) -> None:
    """M4."""
    async with platform() as p:
        await p.call("memory/ada@example.org", "remember", text="I collect stamps", person="ada@example.org")
        await p.call("memory/team", "remember", text="Ada collects stamps", person="ada@example.org")
        await p.call("memory/team", "remember", text="We meet on Fridays")
        assert await p.call("memory/ada@example.org", "erase", person="ada@example.org") == 1
        assert await p.call("memory/team", "erase", person="ada@example.org") == 1
        files = [path for path in (home / "memory").rglob("*") if path.is_file()]
        assert not any(b"stamps" in path.read_bytes() or "ada" in str(path) for path in files)
        assert await p.call("memory/ada@example.org", "remember", text="hello again") == 1


async def test_many_texts_at_once_get_their_vectors_and_so_do_later_ones() -> None:
    async with platform() as p:
        await p.call("memory/m", "remember", text="My car is red")
        await p.call("memory/m", "remember", text=[f"shelf {n} is empty" for n in range(600)])
        await p.call("memory/m", "remember", text="I am allergic to nuts")
        async with asyncio.timeout(60):
            for query in ("food allergy", "shelf 0"):
                while "meaning" not in (await p.call("memory/m", "recall", query=query))[0]["reasons"]:
                    await asyncio.sleep(0.01)
        assert "nuts" in (await p.call("memory/m", "recall", query="food allergy"))[0]["text"]


async def test_empty_memory_name_is_refused() -> None:
    async with platform() as p:
        with pytest.raises(UsageError):
            await p.call("friend/any", "tell", whose="", text="whose is this?")


async def test_recalling_a_secret_item_labels_the_session() -> None:
    """Else a memory would be the way around "after a secret nothing goes out"."""
    async with platform() as p:
        one, two, three = ({"run": run} for run in ("r-one", "r-two", "r-three"))
        await p.call("memory/m", "remember", fields=one, text="the door is green")
        code = await p.call("vault/any", "open", fields=one)
        id = await p.call("memory/m", "remember", fields=one, text=code)
        await p.call("memory/m", "relate", fields=one, subject="door", relation="opens with", object="1234")
        assert await p.call("memory/m", "recall", fields=two, query="green door", limit=1)
        assert await p.call("vault/any", "seen", fields=two) == []
        (hit,) = await p.call("memory/m", "recall", fields=two, query="code", limit=1)
        assert (hit["id"], hit["labels"]) == (id, ["secret"])
        assert await p.call("vault/any", "seen", fields=two) == ["secret"]
        assert await p.call("memory/m", "relations", fields=three, subject="door")
        assert await p.call("vault/any", "seen", fields=three) == ["secret"]


@pytest.mark.parametrize(
    "at", ["2025-05-08T14:00", "2025-05-08 16:00+02:00", 1746712800, datetime(2025, 5, 8, 14, tzinfo=UTC)]
)
async def test_an_item_has_the_time_at_which_it_was_said(at: Any) -> None:
    async with platform() as p:
        await p.call("memory/m", "remember", text="I adopted a greyhound", at=at)
        (hit,) = await p.call("memory/m", "recall", query="greyhound", until="2025-05-08")
        assert hit["at"] == "2025-05-08T14:00:00Z"


@pytest.mark.parametrize("at", ["yesterday", "2999-01-01", "0001-01-01", 1746712800000, -1e300])
async def test_an_impossible_time_is_refused(at: Any) -> None:
    async with platform() as p:
        with pytest.raises(InvalidPayload, match="at is "):
            await p.call("memory/m", "remember", text="Hello", at=at)


async def test_repeated_text_has_its_latest_time_and_belongs_to_each_session() -> None:
    async with platform() as p:
        for drink, day in (("cola", 2), ("coffee", 3), ("cola", 4), ("cola", 1)):
            await p.call(
                "memory/m", "remember", text=f"I prefer {drink}", session=f"s{day}", at=f"2025-05-0{day}"
            )
    async with platform() as p:
        for only in ({"session": "s1"}, {"session": "s4"}, {"since": "2025-05-02", "until": "2025-05-02"}):
            (cola,) = await p.call("memory/m", "history", **only)
            assert (cola["id"], cola["at"], cola["session"]) == (1, "2025-05-04T00:00:00Z", "s4")
            assert [hit["id"] for hit in await p.call("memory/m", "recall", query="cola", **only)] == [1]
        assert (await p.call("memory/m", "recall", query="What do I prefer?"))[0]["id"] == 1
        assert [one["session"] for one in cola["earlier"]] == ["s1", "s2"]
        assert await p.call("memory/m", "history", session="s1", since="2025-05-02") == []


async def test_retried_remember_writes_nothing_new(home: Path) -> None:
    """M2."""

    async def stored_after(key: str) -> bytes:
        async with platform() as p:
            await p.call("memory/m", "remember", text="I prefer cola", fields={"idempotency_key": key})
        return b"".join(path.read_bytes() for path in sorted(home.rglob("segment-*")))

    assert await stored_after("one") == await stored_after("one") != await stored_after("two")


async def test_rows_have_their_own_sources_and_keep_the_run_and_labels_of_the_caller() -> None:
    async with platform() as p:
        await p.call("vault/any", "open")
        rows = [{"text": "Hello", "person": "Kim", "run": "r-other", "labels": ["pii"]}, "Hi"]
        assert await p.call("memory/m", "remember", text=rows, person="Lee", at="2025-05-08") == [1, 2]
        with pytest.raises(InvalidPayload, match="row 2: at is not a time"):
            await p.call("memory/m", "remember", text=["Fine", {"text": "Bad", "at": "soon"}])
        with pytest.raises(InvalidPayload, match="persn"):
            await p.call("memory/m", "remember", text=[{"text": "Bad", "persn": "Kim"}])
        kim, lee = await p.call("memory/m", "history", until="2025-05-08")
        assert (kim["person"], kim["run"], kim["labels"]) == ("Kim", "r-test", ["pii", "secret"])
        assert (lee["person"], lee["labels"]) == ("Lee", ["secret"])
        assert (await p.call("memory/m", "about"))["items"] == 2
