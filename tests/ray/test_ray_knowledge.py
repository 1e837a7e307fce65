"""`knowledge` and `skills` on the real platform (semantics M6)."""

import json
import re
import shutil
import time

import pytest
from click.testing import CliRunner
from ray_kit import kill9, pids, until
from test_ray_console import link, needs_chromium, page  # noqa: F401
from test_ray_console_chat import expect, go_to
from test_ray_payables import EXAMPLE, INVOICE, edit
from test_ray_teams import Say, scripted

from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.client import Place, RemotePlatform
from aip.errors import PlanInvalid
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from tests.document_files import pdf

# ruff: noqa: F811

pytestmark = pytest.mark.ray

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: library}
models:
  writer: {base_url: "URL", model: small}
agents:
  clerk: {use: "aip.models:LLMAgent", config: {model: writer, knowledge: ./handbook}}
"""


def searching(request):
    last = request["messages"][-1]
    return (
        Say(last["content"])
        if last["role"] == "tool"
        else Say(calls=(("search_knowledge", {"query": "hotel"}),))
    )


@pytest.fixture
def typed(home):
    def output(*words):
        done = CliRunner().invoke(aip, list(map(str, words)), obj=Session(home=home))
        assert done.exit_code == 0, (done.output, done.exception)
        return done.output

    return output


@pytest.fixture
def plan(tmp_path, typed, platform):
    (tmp_path / "handbook").mkdir()
    (tmp_path / "handbook/travel.pdf").write_bytes(pdf("Trains", "A hotel may cost 180."))
    with scripted(searching) as server:
        (tmp_path / "plan.yaml").write_text(PLAN.replace("URL", server.url))
        typed("project", "grant", "default", f"origin:{server.url.removesuffix('/v1')}")
        yield tmp_path / "plan.yaml"


@needs_chromium
@pytest.mark.nightly
def test_payables_takes_a_pdf_and_cites_its_handbook(page, platform, tmp_path):
    def clerk(request):
        if (last := request["messages"][-1])["role"] == "tool":
            return Say(re.search(r"An administrator[^.]*\.", last["content"])[0])
        invoice = {**INVOICE, "usd": re.search(r"Total (\d+)", str(last["content"]))[1]}
        return Say(
            calls=(
                ("add_invoice", {"invoice": invoice}),
                ("search_knowledge", {"query": "Who approves a payment?"}),
            )
        )

    plan = shutil.copytree(EXAMPLE, tmp_path / "payables") / "plan.yaml"
    edit(plan, "name: payables", "name: cited")
    edit(plan, "data: books", "data: cited")
    with scripted(clerk) as server:
        edit(plan, "http://127.0.0.1:8080/v1", server.url)
        run = platform.submit(plan, {})
        until(lambda: platform.run(run)["state"] == "serving")
        go_to(page, "Services")
        page.get_by_role("link", name="Chat with cited.clerk").click()
        (towns := tmp_path / "towns.html").write_text("<p>Köln<img src=map.png>")
        page.locator("#files").set_input_files([EXAMPLE / "invoice.pdf", towns])
        page.get_by_role("textbox", name="Message").fill("Enter this. Who approves it?")
        page.get_by_role("button", name="Send").click()
        expect(page.locator(".answer")).to_have_text("An administrator approves each payment above 500 USD.")
        expect(note := page.get_by_role("note")).to_contain_text("Left out towns.html: 1 picture is not read")
        page.reload()
        expect(note).to_contain_text("towns.html")
        source = page.locator(".source").first
        source.get_by_text("payments.pdf, page 2").click()
        expect(source.get_by_text("Never split an amount")).to_be_visible()
        assert [one["usd"] for one in platform.call("cited.clerk/a", "unpaid")] == ["800"]
        platform.cancel(run)


@pytest.mark.nightly
def test_an_update_replaces_passages_and_kill_9_loses_none(platform, plan, typed):
    folder = plan.parent / "handbook"
    (folder / "scan.pdf").write_bytes(pdf(""))
    (folder / "old.md").write_text("No hotel in Paris.")
    shown = typed("submit", plan)
    assert "warning: cannot read scan.pdf: it has no text" in shown
    assert "source: travel.pdf, page 2" in typed("chat", "library.clerk", "Hotels?")
    assert "Paris" in platform.call("library.clerk/a", "ask", {"prompt": "Hotels?"})
    until(lambda: "cannot read scan.pdf" in typed("logs", "last"))

    (folder / "old.md").unlink()
    (folder / "travel.pdf").write_bytes(pdf("A hotel may cost 220."))
    assert "files 2, new or changed 1, unreadable 1, passages 1" in typed("submit", plan, "--update")
    hit = '{"file":"travel.pdf","page":1,"text":"A hotel may cost 220."}'
    assert platform.call("library.clerk/a", "ask", {"prompt": "Hotels?"}) == f"[{hit}]"

    for number in range(300):
        (folder / f"{number}.pdf").write_bytes(pdf(*[f"Rule {number}. " * 200] * 5))
    run = platform.submit(plan, {}, update=True)
    address = platform.run(run)["folders"]["knowledge-handbook"]
    turn = platform.chat.send("Hotels?", agent="library.clerk")
    next(part for part in platform.stream(address, "indexing") if part.get("done", 1))
    kill9(pids(platform)[platform.agent(address)["cell"]])
    *_, end = platform.chat.events(turn["conversation"], turn["turn"])
    assert hit in end["answer"]
    platform.cancel(run)


@pytest.mark.nightly
def test_skipped_documents_are_reported_at_submission_and_later(platform, plan, typed):
    edit(plan, "name: library", "name: gaps")
    (plan.parent / "handbook/empty.txt").touch()
    (plan.parent / "handbook/link").symlink_to(plan)
    shown = typed("submit", plan)
    run = re.search(r"r-[0-9a-z]{18}", shown)[0]
    (report,) = json.loads(typed("run", "documents", run, "-o", "json"))
    assert [one.partition(":")[0] for one in report["warnings"]] == ["cannot read empty.txt", "skipped link"]
    assert all(one in shown and one in typed("run", "documents", run) for one in report["warnings"])
    platform.cancel(run)


def test_a_run_through_a_gateway_has_its_own_folder_and_no_other(home, link, plan):
    record, key = mint(DEFAULT, Role.OPERATOR, "user:oda", time.time())
    with ProjectStore(home).changed(lambda changes: None) as book:
        book.add_key(record)
    tasks = "tasks: {a: {agent: clerk, capability: ask, with: {prompt: Hotels}}}\noutputs: {a: '${{ tasks.a.output }}'}"
    plan.write_text(plan.read_text() + tasks)
    with RemotePlatform(Place(link.partition("/console")[0], key)) as oda:
        assert "may cost 180" in oda.result(oda.submit(plan, {}))["a"]
        edit(plan, "./handbook", str(plan.parent / "handbook"))
        with pytest.raises(PlanInvalid) as refused:
            oda.submit(plan, {})
        assert "no such folder" in str(refused.value.details)
