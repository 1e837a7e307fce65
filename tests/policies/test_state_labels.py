"""What a shared agent keeps of one conversation has its labels in the next (G5)."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest

import aip
from aip.runtime.turns import state_labels
from aip.testing import platform

ADA, BOB = {"conversation": "ada"}, {"conversation": "bob"}
OF_MODULE: list[str] = []


@pytest.fixture(params=[aip.Agent, aip.LLMAgent])
def notes(request):
    class Notes(request.param):
        model, reentrant = "writer", True
        of_class: dict[str, None] = {}  # noqa: RUF012

        async def on_start(self, ctx: aip.Context) -> None:
            self.deep = SimpleNamespace(rows=[{"text": ""}])

        @aip.capability
        async def read(self, ctx: aip.Context, keep: str = "", then: str = "") -> None:
            await ctx.data_labels("secret")
            match keep:
                case "attribute":
                    self._text = "the bid"
                case "deep":
                    self.deep.rows[0]["text"] = "the bid"
                case "class":
                    self.of_class[f"the bid {then}"] = None
                case "module":
                    OF_MODULE.append("the bid")
                case "checkpoint":
                    await ctx.checkpoint("the bid")
            if then == "fail":
                raise ValueError
            if then == "wait":
                await asyncio.Event().wait()

        @aip.capability
        async def labels(self, ctx: aip.Context) -> list[str]:
            return list(await ctx.data_labels())

    return Notes


@pytest.fixture
def policy(tmp_path):
    (tmp_path / "rules.yaml").write_text("rules: []")
    return tmp_path


@pytest.mark.parametrize("keep", ["", "attribute", "deep", "class", "module", "checkpoint"])
async def test_label_is_passed_on_only_if_the_agent_keeps_data(notes, policy, keep):
    async with platform(notes, policy=policy) as p:
        for then in ("answer", "fail"):
            reader = {"conversation": then}
            with suppress(aip.AgentFailed):
                await p.call(f"notes/{then}", "read", keep=keep, then=then, fields=ADA)
            assert await p.call(f"notes/{then}", "labels", fields=reader) == ["secret"] * bool(keep)


@pytest.mark.parametrize(("keep", "labels"), [("deep", []), ("class", ["secret"]), ("module", ["secret"])])
async def test_agents_of_a_service_share_the_labels_of_their_class(notes, policy, keep, labels):
    served = f"notes/r-{'0' * 18}.notes"
    async with platform(notes, policy=policy) as p:
        await p.call(f"{served}:ada", "read", keep=keep, fields=ADA)
        assert await p.call(f"{served}:bob", "labels", fields=BOB) == labels


async def test_a_turn_that_still_runs_passes_its_label_on(notes, policy):
    async with platform(notes, policy=policy) as p:
        running = asyncio.ensure_future(p.call("notes/a", "read", keep="deep", then="wait", fields=ADA))
        while not await p.call("notes/other", "labels", fields=ADA):
            await asyncio.sleep(0)
        assert await p.call("notes/a", "labels", fields=BOB) == ["secret"]
        running.cancel()


async def test_an_agent_may_track_labels_itself(notes, policy):
    notes.tracks_labels = True
    async with platform(notes, policy=policy) as p:
        await p.call("notes/a", "read", keep="deep", fields=ADA)
        assert await p.call("notes/a", "labels", fields=BOB) == []


async def test_turns_without_a_new_label_take_no_fingerprint(notes, policy, monkeypatch):
    async with platform(notes, policy=policy) as p:
        await p.call("notes/a", "read", keep="deep", fields=ADA)
        await p.call("notes/b", "labels", fields=BOB)
        monkeypatch.delattr(state_labels, "fingerprint")
        await p.call("notes/a", "read", keep="attribute", fields=ADA)
        await p.call("notes/b", "labels", fields=BOB)
