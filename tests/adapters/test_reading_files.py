"""A model lists, searches and opens attachments, tools' files and knowledge in one way, in `LLMAgent` and each framework."""

import io
import json
import random
from typing import Any

import agents
import pydantic_ai
import pytest
from adapter_kit import react, results
from PIL import Image
from pydantic import BaseModel

import aip
from aip.adapters import langgraph, openai_agents, pydantic_ai as adapted
from aip.messaging.chat_log import Output
from aip.messaging.chat_output import Answering
from aip.models.errors import Rejected
from aip.testing import ScriptedModel, configured, platform, tool_call
from tests.pdf_pages import SCANNED, at, written

OLD, NEW = (
    aip.File(
        f"{name}.txt",
        "".join(f"Clause {n} of the {name} version holds.\n" for n in range(7_000)) + f"The fee is {fee}.",
    )
    for name, fee in (("old", 700), ("new", 900))
)
SCAN = aip.File("scan.pdf", written(*[SCANNED] * 2))
TOOLS = ["list_documents", "search_knowledge", "open_page"]


class Native(aip.LLMAgent):
    model = "writer"


def export() -> aip.File:
    """Export the ledger."""
    return aip.File("ledger.csv", "payee,debit\nAlder,-1200")


KINDS = {
    "native": Native,
    "langgraph": langgraph.agent_of(react),
    "openai": openai_agents.agent_of(agents.Agent("support")),
    "pydantic": adapted.agent_of(pydantic_ai.Agent()),
}


class Store(aip.Agent):
    @aip.capability
    async def keep(self, files: list[aip.File], ctx: aip.Context) -> None:
        for file in files:
            await aip.agent.turn_of(ctx).store_file(file.name, file.data, True)


async def asked(
    kind: Any, files: list[aip.File], *script: Any, **config: Any
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """The model's requests, and the last part of the turn."""
    model = ScriptedModel("writer", *script)
    async with platform(configured(kind, "support", **({"model": "writer"} | config)), model, Store) as p:
        await p.call("store/a", "keep", files=files)
        parts = await p.call(
            "support/a", "ask_stream", prompt=" ".join(["Read", *(one.link for one in files)]), history=[]
        )
    return model.requests, parts[-1]


def names(request: dict[str, Any]) -> list[str]:
    return [one["function"]["name"] for one in request.get("tools", ())]


def pictures(request: dict[str, Any]) -> list[str]:
    parts = [
        part for one in request["messages"] if isinstance(one["content"], list) for part in one["content"]
    ]
    return [one["image_url"]["url"] for one in parts if one["type"] == "image_url"]


def png(name: str, side: int) -> aip.File:
    Image.frombytes("RGB", (side, side), random.Random(name).randbytes(3 * side**2)).save(
        data := io.BytesIO(), "PNG", compress_level=0
    )
    return aip.File(name, data.getvalue())


@pytest.mark.parametrize("kind", KINDS)
async def test_each_long_file_is_truncated_and_the_model_can_read_the_rest(kind: str) -> None:
    calls = [tool_call("list_documents"), tool_call("search_knowledge", query="fee", file="old.txt")]

    def opens(request: dict[str, Any]) -> Any:
        return tool_call(
            "open_page", file="new.txt", part=json.loads(results(request)[0])["documents"][1]["parts"]
        )

    requests, last = await asked(KINDS[kind], [OLD, NEW], calls, opens, "Done.")
    assert names(requests[0]) == TOOLS
    assert all(f"Clause 900 of the {name} version" in str(requests[0]) for name in ("old", "new"))
    _, hits, page = map(json.loads, results(requests[-1]))
    assert (hits[0]["file"], hits[0]["text"][-15:], page["text"][-15:]) == (
        "old.txt",
        "The fee is 700.",
        "The fee is 900.",
    )
    assert [one.partition(" 200,000 of")[0] for one in last["left_out"]] == [
        "old.txt: Only the first",
        "new.txt: Only the first",
    ]
    (answering := Answering(Output())).add(last)
    assert answering.unsaved()[0].left_out == tuple(last["left_out"])


async def test_a_short_file_brings_no_tools_and_keeps_the_schema() -> None:
    class Total(BaseModel):
        total: int

    (request,), last = await asked(
        Native, [aip.File("a.txt", "Total 12")], {"total": 12}, output=Total.model_json_schema()
    )
    assert ("tools" in request, "schema" in request, "left_out" in last) == (False, True, False)


async def test_a_model_without_tools_still_gets_the_beginnings() -> None:
    requests, last = await asked(Native, [OLD, NEW], Rejected("no tools", status=400), "Done.")
    assert (names(requests[1]), "The rest does not fit" in last["left_out"][0]) == ([], True)


async def test_a_tools_file_is_opened_beside_an_own_tool_of_that_name() -> None:
    def open_page(url: str) -> str:
        """Open a page of the web."""
        return url

    kind = type("Clerk", (Native,), {"tools": (export, open_page)})
    requests, _ = await asked(
        kind, [], tool_call("export"), tool_call("files_open_page", file="ledger.csv"), "Done."
    )
    assert names(requests[0]) == ["export", "open_page"]
    assert "-1200" in json.loads(results(requests[-1])[-1])["text"]


@pytest.mark.parametrize("kind", ["native", "langgraph"])
async def test_the_same_tools_reach_attachments_and_knowledge(kind: str, tmp_path: Any) -> None:
    (tmp_path / "fees.md").write_text("The usual fee is 500.")
    calls = [tool_call("list_documents"), tool_call("search_knowledge", query="fee")]
    calls += [tool_call("open_page", file=name) for name in ("fees.md", "offer.txt")]
    requests, _ = await asked(
        KINDS[kind], [aip.File("offer.txt", "Our fee is 650.")], calls, "Done.", knowledge=str(tmp_path)
    )
    listed, hits, *pages = map(json.loads, results(requests[-1]))
    assert sorted(names(requests[0])) == sorted(TOOLS)
    assert [one["file"] for one in listed["documents"]] == ["offer.txt", "fees.md"]
    assert (
        {one["text"] for one in hits}
        == {one["text"] for one in pages}
        == {"The usual fee is 500.", "Our fee is 650."}
    )


async def test_a_scan_is_shown_and_its_later_pages_when_they_are_opened(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aip.models.attachments.SCANS_MAX", 1)
    calls = [tool_call("open_page", file="scan.pdf", page=2), tool_call("search_knowledge", query="total")]
    requests, last = await asked(Native, [SCAN], calls, "Done.")
    assert [len(pictures(one)) for one in requests] == [1, 2]
    assert [one["role"] for one in requests[1]["messages"][-3:]] == ["tool", "tool", "user"]
    assert "Pages 1-2: It is a picture or a scan" in results(requests[1])[1]
    assert last["left_out"][0].startswith("scan.pdf: Page 2: It is a scan")


async def test_a_scan_of_knowledge_is_shown_when_it_is_opened(tmp_path: Any) -> None:
    (tmp_path / "scan.pdf").write_bytes(SCAN.data)
    requests, _ = await asked(
        Native, [], tool_call("open_page", file="scan.pdf", page=2), "Done.", knowledge=str(tmp_path)
    )
    assert (len(pictures(requests[-1])), json.loads(results(requests[-1])[0])["pages"]) == (1, 2)


async def test_a_text_only_model_and_the_person_are_told_of_an_omitted_scan() -> None:
    def blind(request: dict[str, Any]) -> Any:
        return Rejected("text only", status=400) if pictures(request) else "Done."

    mixed = aip.File("lease.pdf", written(at(50, 100, "See the next page."), SCANNED))
    requests, last = await asked(Native, [mixed], *[blind] * 3)
    assert "Page 2: The model, its window or the budget does not take it" in last["left_out"][0]
    assert "See the next page." in str(requests[-1])
    assert "Left out of lease.pdf: Page 2" in str(requests[-1])


async def test_a_large_picture_is_scaled_and_a_refused_one_hides_no_other() -> None:
    files = [png("large.png", 1200), png("refused.png", 20), png("small.png", 10)]

    def choosy(request: dict[str, Any]) -> Any:
        is_bad = any(len(one) > 5_000_000 or 1_000 < len(one) < 2_000 for one in pictures(request))
        return Rejected("bad image", status=400) if is_bad else "Done."

    requests, last = await asked(Native, files, *[choosy] * 3)
    assert [one[:15] for one in pictures(requests[-1])] == ["data:image/jpeg", "data:image/png;"]
    assert [one.partition(":")[0] for one in last["left_out"]] == ["refused.png"]


async def test_a_tools_screenshot_that_is_refused_is_scaled() -> None:
    def screenshot() -> bytes:
        """Take a screenshot."""
        return png("a.png", 1150).data

    def choosy(request: dict[str, Any]) -> Any:
        return Rejected("too large", status=400) if len(pictures(request)[0]) > 5_000_000 else "Done."

    requests, _ = await asked(
        type("Clerk", (Native,), {"tools": (screenshot,)}), [], tool_call("screenshot"), choosy, choosy
    )
    assert pictures(requests[-1])[0].startswith("data:image/jpeg")
