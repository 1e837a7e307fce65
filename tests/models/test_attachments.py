"""Files in a prompt: the form in which each model gets them, and what a refusal leaves of them."""

import json
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st
from model_kit import model
from pydantic import BaseModel
from scripted_server import Say, Status, scripted

sys.path.append(str(Path(__file__).parents[1]))
from document_files import pdf

import aip
from aip.errors import AIPError, InvalidPayload
from aip.file import links_in
from aip.testing import ScriptedModel, platform

PICTURE, INVOICE = aip.File("a.gif", b"GIF89a\x01\0\x01\0\0\0\0;"), aip.File("a.pdf", pdf("Total 12"))


class Reader(aip.LLMAgent):
    model = "writer"


async def asked(server, *files, budget=None, **config):
    async with platform(Reader, model(server, **config), budget=budget) as p:
        assert await p.call("reader/a", "ask", prompt="Read", files=files) == "ok"
    return server.requests[-1]["messages"][-1]["content"]


@settings(derandomize=True, max_examples=300)
@given(st.text(max_size=300), st.text())
def test_any_name_survives_its_link_and_is_no_path(name, around):
    file = aip.File(name, b"x")
    assert links_in(f"{around}{file.link}{around}") == [file]
    assert Path("/a", file.name).resolve().parent == Path("/a")


@pytest.mark.parametrize(
    "refusal",
    [
        Status(400),
        Status(413),
        Status(500, message="image input is not supported"),
        Status(500, message="no vision"),
    ],
)
async def test_a_model_that_refuses_a_picture_is_told_so_and_keeps_the_texts(refusal):
    with scripted(lambda request: refusal if "image_url" in str(request) else Say("ok")) as server:
        content = await asked(server, PICTURE, INVOICE, retries=0)
    assert "a.gif is not shown" in content
    assert "Total 12" in content


async def test_a_text_is_cut_until_the_window_takes_it_and_the_newest_stays():
    with scripted(lambda request: Status(413) if len(str(request)) > 20_000 else Say("ok")) as server:
        content = await asked(server, aip.File("long.txt", "word " * 40_000), INVOICE)
    assert "more characters]" in content
    assert "Total 12" in content


@pytest.mark.parametrize(("tokens", "is_whole"), [(100_000, True), (99_000, False)])
async def test_a_pdf_is_sent_whole_only_if_the_budget_has_the_models_window(tokens, is_whole):
    with scripted(Say("ok")) as server:
        how = {"provider": "openai", "api": "chat", "context_tokens": 100_000}
        content = await asked(server, INVOICE, budget={"tokens": tokens}, **how)
    assert ("file_data" in str(content), "Total 12" in content) == (is_whole, not is_whole)


@pytest.mark.parametrize(("api", "kind"), [("responses", "input_file"), ("messages", "document")])
async def test_each_api_gets_a_pdf_in_its_own_form_and_then_the_text(api, kind):
    with scripted(Status(400)) as server, pytest.raises(AIPError):
        await asked(server, INVOICE, provider="openai", api=api, context_tokens=100_000)
    assert f'"type": "{kind}"' in json.dumps(server.requests[0])
    assert "Total 12" in str(server.requests[-1])


async def test_an_encrypted_file_is_refused_before_the_model_is_asked():
    async with platform(Reader, writer := ScriptedModel("writer", "ok")) as p:
        with pytest.raises(InvalidPayload, match=r"s\.pdf.*encrypted"):
            await p.call("reader/a", "ask", prompt="Read", files=[aip.File("s.pdf", pdf("", encrypted=True))])
        await p.call("reader/a", "ask", prompt="Read", files=[INVOICE])
    assert "Total 12" in str(writer.requests[0])


class Report(BaseModel):
    pages: list[aip.File]


class Printer(aip.Agent):
    @aip.capability
    def make(self) -> Report:
        return Report(pages=[INVOICE])

    @aip.capability
    async def read(self, ctx: aip.Context) -> list[str]:
        (link,) = (await ctx.call("printer/b", "make"))["pages"]
        return [link, *(file.text() for file in await ctx.files(link))]


async def test_an_agent_gets_links_for_the_files_within_an_answer():
    async with platform(Printer) as p:
        assert await p.call("printer/a", "read") == [INVOICE.link, "Total 12"]
        assert Report.model_validate(await p.call("printer/a", "make")).pages[0].data == INVOICE.data
