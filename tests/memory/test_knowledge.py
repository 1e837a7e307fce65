"""`knowledge` and `skills`: folders as an agent's tools."""

import json
import os
import signal
import subprocess
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, strategies as st
from warm_python import WARM_PYTHON

import aip
from aip.agent import manifest
from aip.client.deployment.folders import with_folder_agents
from aip.documents import Document, read
from aip.documents.passages import PASSAGE_CHARS_MAX, SEARCH, citations, passages
from aip.errors import Denied, NotFound
from aip.memory import folder_index
from aip.memory.folder_index import FolderIndex
from aip.memory.skills import skills_in
from aip.models.llm_settings import LLMConfig
from aip.orchestration.parse import parse
from aip.testing import ScriptedModel, configured, platform, tool_call
from tests.document_files import docx, pdf, xlsx

HOTELS = "A hotel may cost 180 euros a night."
SKILL = "---\nname: dunning\ndescription: Answer a reminder.\nallowed-tools: pay\n---\nApologise first."


def write(folder: Path, files: dict[str, bytes | str]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def indexed(folder: Path, texts: Path | None = None) -> FolderIndex:
    index = FolderIndex(folder, texts)
    while index.read_next():
        continue
    return index


@pytest.fixture
def handbook(tmp_path: Path) -> Path:
    files = {
        "rules/travel.pdf": pdf("Take the train.", HOTELS),
        "leave.docx": docx("You have 30 days of leave."),
    }
    return write(tmp_path / "handbook", files)


async def results(agent: Any, *calls: Any, **options: Any) -> tuple[list[str], ScriptedModel]:
    model = ScriptedModel("writer", *calls, "Done.")
    async with platform(agent, model, **options) as p:
        parts = [part async for part in p.stream("clerk/ada", "ask_stream", prompt="Go")]
    return [part["result"] for part in parts if "tool" in part], model


async def test_hits_name_file_and_page_and_become_citations(handbook: Path) -> None:
    clerk = configured(aip.LLMAgent, "clerk", model="writer", knowledge=str(handbook))
    (found,), _ = await results(clerk, tool_call(SEARCH, query="What may hotels cost?"))
    assert json.loads(found)[0] == {"file": "rules/travel.pdf", "page": 2, "text": HOTELS}
    assert [one["title"] for one in citations(SEARCH, found)] == ["rules/travel.pdf, page 2"]
    assert citations("fetch", found) == citations(SEARCH, "error: no") == []


async def test_an_agent_of_another_framework_has_the_same_tool(handbook: Path) -> None:
    import pydantic_ai

    from aip.adapters.pydantic_ai import agent_of

    clerk = configured(agent_of(pydantic_ai.Agent()), "clerk", knowledge=str(handbook))
    (found,), _ = await results(clerk, tool_call(SEARCH, query="days of leave"))
    assert citations(SEARCH, found)[0]["title"] == "leave.docx"


@pytest.mark.parametrize(("trusted", "then"), [("", "refused: "), (f"knowledge-handbook.{SEARCH}", "paid")])
async def test_hits_are_untrusted_unless_the_policy_trusts_them(
    handbook: Path, trusted: str, then: str
) -> None:
    class Clerk(aip.LLMAgent):
        model, knowledge = "writer", handbook

        @aip.capability(effect=True)
        async def pay(self) -> str:
            return "paid"

    rules = (
        write(handbook.parent, {"rules.yaml": f"untrusted: {{then: deny, trusted: [{trusted}]}}"})
        / "rules.yaml"
    )
    searches = [tool_call(SEARCH, query=query) for query in ("leave", "hotel")]
    (_, second, payment), _ = await results(Clerk, *searches, tool_call("pay"), policy=rules)
    assert HOTELS in second
    assert payment.startswith(then)


async def test_documents_are_listed_opened_and_searched_one_by_one(handbook: Path) -> None:
    async with platform(configured(aip.LLMAgent, "clerk", model="writer", knowledge=str(handbook))) as p:
        ask = partial(p.call, "knowledge-handbook/a")
        assert await ask("list_documents") == {
            "documents": [{"file": "leave.docx", "pages": 1}, {"file": "rules/travel.pdf", "pages": 2}],
            "total": 2,
        }
        page = await ask("open_page", file="rules/travel.pdf", page=2)
        assert page == {"file": "rules/travel.pdf", "page": 2, "pages": 2, "text": HOTELS}
        hits = await ask(SEARCH, query="hotel days", file="leave.docx")
        assert [one["file"] for one in hits] == ["leave.docx"]
        for file, number in (("../leave.docx", 1), ("leave.docx", 2)):
            with pytest.raises(NotFound):
                await ask("open_page", file=file, page=number)


@pytest.mark.parametrize(
    ("rules", "is_paid"),
    [
        ("untrusted: {then: deny}", False),
        (f"untrusted: {{then: deny, trusted: [knowledge-handbook.{SEARCH}]}}", True),
        (f"rules: [{{name: closed, capability: knowledge-handbook.{SEARCH}, then: deny}}]", False),
    ],
)
async def test_the_rules_and_the_trust_of_a_search_hold_for_an_opened_page(
    handbook: Path, rules: str, is_paid: bool
) -> None:
    class Clerk(aip.LLMAgent):
        model, knowledge = "writer", handbook

        @aip.capability
        async def work(self, ctx: aip.Context) -> str:
            await ctx.call("knowledge-handbook/a", "open_page", {"file": "leave.docx"})
            return str(await ctx.call("bank/a", "pay"))

    class Bank(aip.Agent):
        @aip.capability(effect=True)
        async def pay(self) -> str:
            return "paid"

    async with platform(
        Clerk, Bank, policy=write(handbook.parent, {"rules.yaml": rules}) / "rules.yaml"
    ) as p:
        with nullcontext() if is_paid else pytest.raises(Denied):
            assert await p.call("clerk/a", "work") == "paid"


async def test_custom_attributes_named_knowledge_or_skills_add_no_tools() -> None:
    class Own(LLMConfig):
        skills: str = ""

    class Clerk(aip.LLMAgent):
        Config, model, knowledge = Own, "writer", "We close at five. " * 500

    _, model = await results(configured(Clerk, skills="SQL"))
    assert not model.requests[0].get("tools")


@pytest.mark.parametrize("others", [3, 30])
def test_only_changed_files_are_read_again(tmp_path: Path, others: int) -> None:
    notes = {f"{number}.txt": f"Note {number}" for number in range(others)}
    folder = write(
        tmp_path / "docs", {**notes, "a.md": "Hotels: 100", "b.md": "Taxis: never", "c.bin": bytes(9)}
    )
    assert indexed(folder, tmp_path).parsed == others + 3
    write(folder, {"a.md": "Hotels: 200"})
    (folder / "b.md").unlink()
    (folder / "0.txt").rename(folder / "moved.txt")
    index = indexed(folder, tmp_path)
    assert (index.parsed, len(index.unreadable)) == (1, 1)
    assert {one.text for one in index.passages} == {*notes.values(), "Hotels: 200"}
    assert index.search("note 0", 1)[0].file == "moved.txt"


def test_indexing_continues_after_kill_9_and_a_damaged_text(tmp_path: Path) -> None:
    folder = write(tmp_path / "docs", {f"{number}.pdf": pdf(f"Rule {number}") for number in range(5)})
    code = """import os, pathlib
from aip.memory.folder_index import FolderIndex
index = FolderIndex(pathlib.Path("docs"), pathlib.Path.cwd())
while index.read_next() and index.done < 3: pass
os.kill(os.getpid(), 9)"""
    assert subprocess.run([WARM_PYTHON, "-c", code], cwd=tmp_path, check=False).returncode == -signal.SIGKILL
    next(tmp_path.glob("*.text")).write_bytes(b'{"mi')
    index = indexed(folder, tmp_path)
    assert (index.parsed, len(index.passages)) == (3, 5)


def test_bad_files_are_named_and_links_are_not_followed(
    handbook: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folder_index, "PASSAGES_MAX", 5)
    outside = write(handbook.parent / "outside", {"pay.txt": "salaries"})
    write(handbook, {"a.pdf": pdf(""), "b.txt": "long " * 2000, ".env": "KEY=1", "~$leave.docx": "lock"})
    (handbook / "folder").symlink_to(outside)
    (handbook / "file.txt").symlink_to(outside / "pay.txt")
    os.mkfifo(handbook / "pipe")
    index = indexed(handbook)
    causes = [one.partition(":")[0] for one in index.unreadable.values()]
    assert causes == ["cannot read a.pdf", "no room for b.txt"]
    assert {one.file for one in index.passages} == {"rules/travel.pdf", "leave.docx"}


def test_an_empty_folder_has_no_hits(tmp_path: Path) -> None:
    assert indexed(tmp_path).search("hotel", 5) == []


@pytest.mark.parametrize(
    ("folder", "is_local", "is_taken"),
    [
        ("./docs/", False, True),
        ("../other", True, True),
        ("../other", False, False),
        ("docs/../../other", False, False),
        ("{root}/other", False, False),
        ("missing", True, False),
        ("docs/a.txt", True, False),
        ("x" * 300, True, False),
    ],
)
def test_a_plan_from_a_gateway_names_only_its_own_folders(
    tmp_path: Path, folder: str, is_local: bool, is_taken: bool
) -> None:
    bundle = write(tmp_path, {"bundle/docs/a.txt": "a", "other/b.txt": "b"}) / "bundle"
    clerk = {"use": "aip.models:LLMAgent", "config": {"knowledge": folder.format(root=tmp_path)}}
    source = {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": "desk"},
        "agents": {"clerk": clerk},
    }
    plan, known = parse(json.dumps(source).encode(), "plan.yaml"), {"clerk": manifest(aip.LLMAgent)}
    plan, problems = with_folder_agents(plan, known, bundle, Path(), bundle if is_local else None)
    assert (len(plan.agents), len(problems)) == ((2, 0) if is_taken else (1, 1))


def test_sandboxed_code_cannot_name_a_folder_of_the_machine(handbook: Path) -> None:
    source = b"{apiVersion: aip/v3, kind: Plan, metadata: {name: a}, agents: {b: {use: 'c:D', isolation: container}}}"
    known, bundle = {"b": {"folders": {"knowledge": str(handbook)}}}, handbook / "rules"
    plan, _ = with_folder_agents(parse(source, "plan.yaml"), known, bundle, Path(), bundle)
    assert list(plan.agents) == ["b"]


@given(
    st.lists(
        st.sampled_from([" ", ". ", "\n", "\n\n", "\n# ", "\n```\n", "|\n", " " + "x" * 700 + " "]),
        max_size=60,
    )
)
def test_passages_are_short_and_lose_no_word(gaps: list[str]) -> None:
    text = "".join(f"<{number}>{gap}" for number, gap in enumerate(gaps))
    found = [one.text for one in passages("a.md", Document("text/markdown", (text,)))]
    assert all(0 < len(one) <= PASSAGE_CHARS_MAX for one in found)
    assert all(any(f"<{number}>" in one for one in found) for number in range(len(gaps)))


def test_passages_keep_their_heading_and_the_header_of_their_table() -> None:
    notes = read(b"# Rules\n## Travel\nBy train.\n```\n# no heading\n```\n## Leave\n30 days.", "a.md")
    assert [one.section for one in passages("a.md", notes)] == ["Travel", "Leave"]
    (page,) = passages("a", read(b"<style>p {}</style><h2 id=a>\nR&amp;D</h2><p>By <b>bus</b></p>", "a.html"))
    assert (page.section, page.text) == ("R&D", "## R&D\n\nBy bus")
    rows = [["Vendor", "Days"], *([f"Firm {number}", number] for number in range(300))]
    for data in (xlsx(*rows), "\n".join(f"{name};{days}" for name, days in rows).encode()):
        found = list(passages("a", read(data, "a.csv")))
        assert len(found) > 2
        assert all(one.text.count("Vendor") == 1 for one in found)


async def test_a_skill_is_loaded_on_demand_and_grants_nothing(tmp_path: Path) -> None:
    write(
        tmp_path,
        {"dunning/SKILL.md": SKILL, "dunning/scripts/fee.py": "print(40)", "private.txt": "salaries"},
    )
    (tmp_path / "dunning/link").symlink_to(tmp_path / "private.txt")
    files = ("", "./scripts/fee.py", "../private.txt", str(tmp_path / "private.txt"), "link")
    calls = [tool_call("load_skill", name="dunning", file=file) for file in files]
    clerk = configured(aip.LLMAgent, "clerk", model="writer", skills=str(tmp_path))
    (body, script, *outside), model = await results(clerk, *calls)
    assert "dunning: Answer a reminder." in str(model.requests[0])
    assert "Apologise" not in str(model.requests[0])
    assert (body.startswith(SKILL), body.endswith(": scripts/fee.py"), script) == (True, True, "print(40)")
    assert all("dunning has no file" in one for one in outside)
    assert [one["function"]["name"] for one in model.requests[-1]["tools"]] == ["load_skill"]


def test_skills_are_read_as_people_write_them(tmp_path: Path) -> None:
    texts = {
        "a": SKILL.replace("\n", "\r\n").encode("utf-8-sig"),
        "again": SKILL,
        "bare": "# No front matter",
        "colon": "---\ndescription: Use when: late\n---",
        "deep/folded": "\n---\nname: 2024\ndescription: >\n  Two\n  lines\n---\n",
    }
    skills, warnings = skills_in(write(tmp_path, {f"{name}/SKILL.md": text for name, text in texts.items()}))
    described = {name: one.description for name, one in skills.items()}
    assert described == {"dunning": "Answer a reminder.", "colon": "Use when: late", "2024": "Two lines"}
    assert [one.partition("/")[0] for one in warnings] == ["again", "bare"]
