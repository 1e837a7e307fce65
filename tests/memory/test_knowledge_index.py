"""The index of `knowledge`: what a hit carries, what is named as left out, and what a change costs."""

from __future__ import annotations

import json
import zipfile
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import aip
from aip.compute.bundle import files_of, pack, packed, warn_once
from aip.documents import Document, LeftOut, Reader
from aip.documents.mime import PDF
from aip.documents.passages import SEARCH, citations, passages
from aip.errors import NotFound, UsageError
from aip.memory import folder_index
from aip.memory.embedding import StaticModel
from aip.memory.folder_index import FolderIndex
from aip.storage.settings import DEFAULT_LIMITS, Home
from aip.testing import configured, platform
from tests.memory.test_knowledge import SKILL, indexed, write
from tests.memory.test_sealed_knowledge import encrypt, hit, home, marked, memory, plan, submitted  # noqa: F401

# ruff: noqa: F811

HEADER = "| | Year | |\n| --- | --- | --- |\n| | 2025 | 2024 |\n"
ROWS = "".join(f"| Branch {number} | {number}.5 | {number}.25 |\n" for number in range(900))


def clerk_of(folder: Path) -> Any:
    return platform(configured(aip.LLMAgent, "clerk", model="writer", knowledge=str(folder)))


async def test_a_hit_has_its_headings_and_columns_and_leads_to_its_part(tmp_path: Path) -> None:
    text = f"Germany\n=======\n\nOur office.\n\n## Sales\nNone.\n\n# France\n\n## Sales\n\nIn millions:\n\n{HEADER}{ROWS}"
    async with clerk_of(write(tmp_path / "docs", {"year.md": text})) as p:
        first, *_ = hits = await p.call("knowledge-docs/a", SEARCH, query="Sales of branch 777 in France")
        assert (first["section"], first["headings"]) == ("Sales", ["France", "Sales"])
        assert first["text"].startswith("In millions:\n| | Year | |\n| | 2025 | 2024 |\n| Branch ")
        assert citations(SEARCH, json.dumps(hits))[0]["title"] == "year.md, France > Sales"
        page = await p.call("knowledge-docs/a", "open_page", file="year.md", part=first["part"])
        assert page["text"].startswith("In millions:")
        assert all("| Branch 777 | 777.5 |" in one["text"] for one in (first, page))
        parts = [
            await p.call("knowledge-docs/a", "open_page", file="year.md", part=at + 1)
            for at in range(page["parts"])
        ]
        assert {row for one in parts for row in one["text"].splitlines()} == set(text.splitlines())
        with pytest.raises(NotFound, match="its last part is"):
            await p.call("knowledge-docs/a", "open_page", file="year.md", part=99)


def test_headings_and_the_header_of_a_table_hold_on_the_next_page() -> None:
    rest = "| Taxis | 40 | 30 |\n| --- | --- | --- |\n| Trains | 9 | 8 |"
    other = "| Name | Role | Room |\n| --- | --- | --- |\n| Ada | Clerk | 7 |"
    _, second, third = passages(
        "a", Document(PDF, (f"# Costs\n## Travel\n{HEADER}| Hotels | 1 | 2 |", rest, other))
    )
    assert (second.page, second.headings) == (2, ("Costs", "Travel"))
    assert (second.text, third.text) == (f"| | Year | |\n| | 2025 | 2024 |\n{rest}", other)


@pytest.mark.parametrize(
    ("question", "right", "wrong"),
    [
        ("What was the deferred revenue?", "| Deferred revenue | 5 |", "| Revenue | 5 |\n| Deferred | 1 |"),
        ("What were the fees?", "| Fees | 5 |\n| Other costs | 6 |", "| Other fees | 5 |"),
        ("Wie lang ist die Frist?", "Die Kündigungsfrist ist ein Monat.", "Die Miete ist hoch."),
        ("年假有几天", "员工的年假是十天。", "假如今年下雨。"),
    ],
)
def test_the_closer_wording_comes_first(tmp_path: Path, question: str, right: str, wrong: str) -> None:
    assert indexed(write(tmp_path, {"1.md": wrong, "2.md": right})).search(question, 1)[0].text == right


def test_meaning_finds_a_passage_that_is_not_among_the_best_by_words(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.memory.passage_search.COMPARED", 1)
    monkeypatch.setattr("aip.memory.passage_search.SYNONYMS", 0)
    texts = [
        *(f"Invoice {number} was paid." for number in range(40)),
        "Dogs and cats are welcome.",
        "Taxes rose.",
    ]
    index = indexed(write(tmp_path, {"a.md": "".join(f"# {at}\n{one}\n" for at, one in enumerate(texts))}))
    assert index.search("puppy", 1)[0].section == "40"


def test_a_files_name_finds_it_and_an_unrelated_hit_is_weak(tmp_path: Path) -> None:
    index = indexed(write(tmp_path, {"oslo/rent.md": "The rent is 900.", "rome/rent.md": "The rent is 700."}))
    first, _ = index.search("the rent in Rome", 2)
    assert (first.file, first.weak) == ("rome/rent.md", False)
    assert all(one.weak for one in index.search("Who won the football cup?", 2))


@pytest.mark.parametrize("files", [30, 300])
def test_a_change_costs_one_parse_and_its_embeddings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: int
) -> None:
    folder = write(
        tmp_path / "docs", {f"{number}.md": f"# Rule {number}\nPay {number}." for number in range(files)}
    )
    before, embedded, shards = indexed(folder, tmp_path), list[str](), list[object]()
    embed, shard = StaticModel.embed, folder_index.Shard
    monkeypatch.setattr(
        StaticModel, "embed", lambda model, texts: embedded.extend(texts) or embed(model, texts)
    )
    monkeypatch.setattr(folder_index, "Shard", lambda *given: shards.append(given) or shard(*given))

    def cost(index: FolderIndex) -> tuple[int, int]:
        return index.parsed, sum("Rule" in one for one in embedded)

    after = indexed(write(folder, {"7.md": "# Rule 7\nPay nothing.\n# Rule 7a\nAsk."}), tmp_path)
    assert (cost(after), len(shards)) == ((1, 2), 1)
    assert [one.search("rule 7 pay", 1)[0].text[9:] for one in (before, after)] == ["Pay 7.", "Pay nothing."]
    folder_index._groups.clear()  # As in a new process.
    again = indexed(folder, tmp_path)
    assert (cost(again), again.search("pay 12", 5)) == ((0, 2), after.search("pay 12", 5))


def test_a_slow_model_embeds_after_the_words_and_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow:
        dimensions, texts_at_once, count = 2, 1, 0

        def embed(self, texts: list[str]) -> Any:
            self.count += sum("." in one for one in texts)
            return np.array(
                [[1, 0] if "otel" in one or "sleep" in one else [0, 1] for one in texts], np.float32
            )

    folder = write(tmp_path / "docs", {"a.md": "# A\nHotels.\n# B\nTrains."})
    assert indexed(folder, tmp_path).parsed == 1
    monkeypatch.setattr(folder_index, "embedding_model", lambda home, model=Slow(): model)  # noqa: B008
    for _ in range(2):
        folder_index._groups.clear()
        index = indexed(folder, tmp_path)
        assert index.search("trains", 1)[0].section == "B"
        while index.embed():
            continue
        assert (index.search("sleep", 1)[0].section, index.parsed, index._model.count) == ("A", 0, 2)


async def test_unread_content_is_named_in_report_list_hit_and_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scans = tuple(LeftOut("It is a scan.", page) for page in (2, 3, 5))
    document, read = Document(PDF, ("The lease.", "", "", "Signed.", ""), scans), Reader.read
    monkeypatch.setattr(
        Reader, "read", lambda self, data, name: document if data == b"?" else read(self, data, name)
    )
    said = "Pages 2-3, 5: It is a scan."
    async with clerk_of(write(tmp_path / "docs", {"lease.pdf": "?", "empty.txt": ""})) as p:
        *_, report = [part async for part in p.stream("knowledge-docs/a", "indexing")]
        assert "unreadable 1, incomplete 1" in report["summary"]
        assert report["warnings"][1] == f"left out of lease.pdf: {said}"
        assert (await p.call("knowledge-docs/a", "list_documents"))["documents"] == [
            {"file": "empty.txt", "pages": 0, "left_out": report["warnings"][0]},
            {"file": "lease.pdf", "pages": 5, "left_out": said},
        ]
        assert (await p.call("knowledge-docs/a", SEARCH, query="lease"))[0]["left_out"] == said
        page = await p.call("knowledge-docs/a", "open_page", file="lease.pdf", page=3)
        assert (page["text"], page["left_out"]) == ("", "Page 3: It is a scan.")
        with pytest.raises(NotFound, match=r"cannot read empty\.txt"):
            await p.call("knowledge-docs/a", SEARCH, query="lease", file="empty.txt")


def test_folder_named_build_is_served_and_skipped_paths_are_logged(
    home: Home, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    served = {"handbook/build/dist/a.md": "A hotel.", "skills/build/SKILL.md": SKILL}
    others = (
        "handbook/node_modules/b.md",
        "handbook/.draft.md",
        "handbook/.DS_Store",
        "handbook/build/c.tmp",
        "src/build/d",
    )
    code = {"plan.yaml": plan(), "desk.py": "skills = 'skills'", ".aipignore": "*.tmp"}
    folder = write(tmp_path / "app", {**served, **dict.fromkeys(others, "x"), **code})
    (folder / "handbook/link").symlink_to(folder / "src")
    config = submitted(home, folder)
    assert hit(home, config) == ("build/dist/a.md", "A hotel.")
    assert list(config["skipped"]) == [".draft.md", "build/c.tmp", "link", "node_modules/"]
    assert set(zipfile.ZipFile(BytesIO(packed(folder))).namelist()) == {*served, "plan.yaml", "desk.py"}
    assert "are skipped: 'handbook/link', 'handbook/node_modules'" in caplog.text


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_folder_for_which_the_bundle_has_no_room_is_read_in_place(
    home: Home,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_encrypted: bool,
) -> None:
    warn_once.cache_clear()
    if is_encrypted:
        encrypt(home)
    files = {"handbook/a.md": "A hotel has a marker.", "handbook/b.md": "Trains. " * 200, "handbook/c.py": ""}
    folder = write(tmp_path / "app", {**files, "plan.yaml": plan()})
    assert files_of(folder, replace(DEFAULT_LIMITS, bundle_bytes_max=1_000)) == [Path("plan.yaml")]
    monkeypatch.setattr("aip.compute.bundle.FILES_MAX", 3)
    for leaves_the_machine in (packed, lambda folder: pack(folder, home.code, is_whole=True)):
        with pytest.raises(UsageError, match=r"knowledge folder 'handbook' is too large.* 3 files") as caught:
            leaves_the_machine(folder)
        assert "on the platform's own machine" in caught.value.hint
    monkeypatch.setattr(
        "aip.client.deployment.build.own_code", lambda: aip.client.deployment.build.Code("0" * 64, None)
    )
    config = submitted(home, folder)
    assert (config["folder"], hit(home, config)[0]) == (str(folder / "handbook"), "a.md")
    assert ("read in place: 'handbook'" in caplog.text, not marked(home)) == (True, is_encrypted)
