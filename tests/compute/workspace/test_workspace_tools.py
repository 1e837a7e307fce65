"""The tools as a model uses them, and the tree behind them."""

import base64
import json
import sys
from pathlib import Path

import pytest
from hypothesis import given, strategies as st
from workspace_kit import needs_container, workspace

sys.path.append(str(Path(__file__).parents[2]))
from document_files import docx

import aip
import aip.testing
from aip.compute.sandbox.commands.wire import Entry
from aip.compute.workspace import text as texts
from aip.compute.workspace.steps import StepLog
from aip.compute.workspace.tree import FOLDER, Tree, decode_record, digest_of, resolve
from aip.errors import Denied, NotFound, UsageError
from aip.models.input.chat_history import Details, Exchange
from aip.models.input.model_tools import Tool
from aip.models.input.workspace_tools import without_undone
from aip.storage.settings import Limits
from aip.testing import ScriptedModel, configured, tool_call

GIF = base64.b64decode("R0lGODlhAQABAAAAACwAAAAAAQABAAACAkQBADs=")


class Analyst(aip.LLMAgent):
    model = "writer"
    workspace = True

    @aip.capability
    def export(self) -> aip.File:
        return aip.File("rows.csv", "1\n2\n")


def results(model):
    return [one["content"] for one in model.requests[-1]["messages"] if one["role"] == "tool"]


def offered(model):
    return {one["function"]["name"]: one["function"] for one in model.requests[0]["tools"]}


async def test_a_model_writes_runs_and_shares_in_one_answer_on_its_attachments():
    needs_container()
    script = "print(sum(map(int, open('/attachments/sales.csv'))), file=open('total.txt', 'w'))"
    calls = [
        tool_call("write", path="sum.py", text=script),
        tool_call("run", command="python sum.py; ls /attachments"),
    ]
    model = ScriptedModel("writer", [*calls, tool_call("share", path="total.txt")], "Done.")
    files = [aip.File("sales.csv", "4\n5\n"), aip.File("sales.csv", "1\n")]
    async with aip.testing.platform(Analyst, model) as p:
        assert await p.call("analyst/a", "ask", prompt="Total it", files=files) == "Done."
    assert json.loads(results(model)[1]) == {"exit_code": 0, "output": "sales (2).csv\nsales.csv\n"}
    assert results(model)[2] == aip.File("total.txt", "9\n").link
    assert {"run", "read", "write", "edit", "share"} <= offered(model).keys() - {"attach"}
    assert list(offered(model)["run"]["parameters"]["properties"]) == ["command"]
    assert "120 s and 1024 MiB" in offered(model)["run"]["description"]


async def test_a_file_from_another_tool_is_written_by_its_link_and_each_ask_begins_empty():
    needs_container()
    link = aip.File("rows.csv", "1\n2\n").link
    first = [
        tool_call("export"),
        tool_call("write", path="in.csv", file=link),
        tool_call("run", command="wc -l in.csv"),
        "Two.",
    ]
    model = ScriptedModel("writer", *first, tool_call("read", path="in.csv"), "Gone.")
    async with aip.testing.platform(Analyst, model) as p:
        await p.call("analyst/a", "ask", prompt="Count")
        assert "2 in.csv" in results(model)[-1]
        await p.call("analyst/a", "ask", prompt="Count")
    assert results(model) == ["error: there is no file /workspace/in.csv"]


async def test_an_attachment_that_does_not_fit_is_reported_with_the_answer():
    async with aip.testing.platform(
        Analyst, ScriptedModel("writer", "Read.", "Again."), limits=Limits(workspace_bytes_max=4)
    ) as p:
        await p.call("analyst/a", "ask", prompt="Read", files=[file := aip.File("large.txt", "12345")])
        parts = [part async for part in p.stream("analyst/a", "ask_stream", prompt=file.link)]
    assert parts[-1]["left_out"] == [
        "large.txt: It is not in the workspace, because it is gone or has no room there."
    ]


async def test_the_script_of_a_skill_runs_and_cannot_be_changed(tmp_path):
    needs_container()
    (skill := tmp_path / "skills" / "vat" / "scripts").mkdir(parents=True)
    (skill.parent / "SKILL.md").write_text("---\nname: vat\ndescription: Adds VAT.\n---\nRun scripts/add.py.")
    (skill / "add.py").write_text("#!/usr/bin/env python3\nprint(100 * 119 // 100)")
    run = tool_call("run", command="/skills/vat/scripts/add.py; rm /skills/vat/SKILL.md")
    edit = tool_call("edit", path="/skills/vat/SKILL.md", old="VAT", new="nothing")
    model = ScriptedModel("writer", [tool_call("load_skill", name="vat"), run, edit], "119")
    async with aip.testing.platform(
        configured(Analyst, "analyst", {"skills": str(tmp_path / "skills")}), model
    ) as p:
        await p.call("analyst/a", "ask", prompt="Add VAT to 100")
    loaded, ran, edited = results(model)
    assert "a workspace has in /skills/vat: scripts/add.py" in loaded
    assert json.loads(ran)["output"].startswith("119\nrm: cannot remove")
    assert "is read-only" in edited


async def test_the_workspace_is_disabled_by_config_and_not_enabled_by_an_unrelated_attribute():
    class Notifier(Analyst):
        workspace = "acme"

    for agent in (configured(Notifier, "one"), configured(Analyst, "one", {"workspace": False})):
        async with aip.testing.platform(agent, model := ScriptedModel("writer", "Hello.")) as p:
            await p.call("one/a", "ask", prompt="Hello")
        assert list(offered(model)) == ["export"]


async def test_read_gives_pages_folders_pictures_and_the_text_of_documents():
    async with workspace() as tools:
        for name, data in (
            ("d/a.gif", GIF),
            ("d/b.docx", docx("Total 4711")),
            ("d/c.csv", "Köln".encode("utf-16")),
        ):
            await tools("write", path=name, text=base64.b64encode(data).decode(), base64=True)
        await tools("write", path="~/long", text="".join(f"{n:099}\n" for n in range(1, 301)))
        assert (await tools("read", path="/tmp/long")).endswith(
            "160\n[lines 1 to 160 of 300; read on with line=161]"
        )
        assert (await tools("read", path="/tmp/long", line=300)) == f"{300:099}\n"
        assert await tools("read", path="d") == "a.gif\nb.docx\nc.csv"
        assert (await tools("read", path="d/a.gif"))["mime"] == "image/gif"
        assert "Total 4711" in await tools("read", path="d/b.docx")
        assert await tools("read", path="d/c.csv") == "Köln"
        assert base64.b64decode(await tools("read", path="d/a.gif", base64=True)) == GIF


async def test_a_wrong_call_names_its_cause_and_changes_nothing():
    async with workspace(workspace_bytes_max=2**20) as tools:
        await tools("write", path="d/a", text="one\r\ntwo\r\ntwo\r\n")
        for tool, arguments, why in (
            ("edit", {"path": "d/a", "old": "two", "new": "x"}, "more than once"),
            ("edit", {"path": "d/a", "old": "three", "new": "x"}, "does not have the text"),
            ("edit", {"path": "d/b", "old": "a", "new": "x"}, "/workspace/d has: a"),
            ("write", {"path": "d", "text": "x"}, "is a folder"),
            ("write", {"path": "d/a/b", "text": "x"}, "is a file, not a folder"),
            ("write", {"path": "d/a"}, "give either"),
            ("write", {"path": "d/a", "text": "x" * 2**21}, "more than 1 MiB"),
            ("write", {"path": "x" * 300, "text": ""}, "path too long"),
            ("share", {"path": "d"}, "is a folder"),
            ("run", {"command": "x" * 200_000}, "write a script"),
        ):
            with pytest.raises((UsageError, NotFound), match=why):
                await tools(tool, **arguments)
        assert await tools("edit", path="d/a", old="one\ntwo", new="1\n2") == "replaced 1 in /workspace/d/a"
        assert await tools.out("cat d/a") == "1\r\n2\r\ntwo\r\n"
        with pytest.raises(Denied, match="only agents"):
            await tools.platform.call("aip-workspace/any", "run", command="true")


async def test_a_call_is_made_once_for_its_key_and_gets_its_first_result_again():
    async with workspace() as tools:
        for key, count in (("a", 1), ("b", 2), ("a", 1)):
            assert (await tools("run", key, command="echo >> log; wc -l < log"))["output"] == f"{count}\n"


def test_a_turn_follows_the_last_step_of_its_own_branch():
    log = StepLog([("t1", "k1", "r1"), ("t2", "k2", "r2"), ("t1", "k3", "late")])
    assert [log.open(branch, "k2") for branch in (["t1", "t2", "t3"], ["t1", "t4"], ["t5"])] == [
        ("r2", "r2"),
        ("late", "r2"),
        ("", "r2"),
    ]
    assert [log.admits(["t2"], *one) for one in (("new", "r2"), ("new", "r1"), ("k1", "r2"))] == [
        True,
        False,
        False,
    ]


def test_undone_commands_are_removed_from_the_models_history():
    def turn(number, *names):
        calls = [{"id": name, "function": {"name": name}} for name in names]
        work = [
            {"role": "assistant", "tool_calls": calls},
            *({"role": "tool", "tool_call_id": name} for name in names),
        ]
        return Exchange("prompt", "answer", {}, Details(number, work=work))

    tools = {"run": Tool("run", "aip-workspace", "run", "", {})}
    assert without_undone([turn(1, "run"), turn(0, "run"), turn(0, "run", "pay")], tools) == [
        turn(1, "run"),
        turn(0, "pay"),
    ]


PATHS = st.lists(st.sampled_from(["a", "b", "..", ".", "", "~", "tmp", "workspace", "etc"]), max_size=6).map(
    "/".join
)


@given(st.dictionaries(st.sampled_from(["workspace/a", "workspace/b", "tmp/a"]), PATHS), PATHS)
def test_a_resolved_path_lies_in_the_workspace_and_passes_no_link(links, spelled):
    entries = {path.encode(): Entry("link", target=target.encode()) for path, target in links.items()}
    try:
        path = resolve(entries, spelled)
    except UsageError:
        return
    names = path.split(b"/")
    assert names[0] in (b"workspace", b"tmp")
    assert not {b"", b".", b".."} & set(names)
    assert not any(b"/".join(names[:count]) in entries for count in range(len(names) + 1))


@given(
    st.lists(
        st.dictionaries(
            st.binary(max_size=2), st.none() | st.integers(0, 2).map(lambda mode: Entry("folder", mode))
        )
    )
)
def test_a_trees_stored_form_is_independent_of_its_history(steps):
    tree, objects, expected = Tree(), {}, {}
    for changes in steps:
        before, (tree, new) = tree, tree.changed(changes)
        objects |= {digest_of(one): one for one in new}
        expected = {path: entry for path, entry in (expected | changes).items() if entry}
        assert (
            before.loaded(tree.digests, {one: objects[one] for one in before.missing(tree.digests)}).entries
            == expected
        )
    assert Tree().changed(expected)[0].digests == tree.digests != tree.changed({b"new": FOLDER})[0].digests


@given(st.lists(st.integers(0, 9_000), min_size=2, max_size=12))
def test_the_pages_of_a_text_have_each_line_once(lengths):
    whole, line, found = "".join(f"{'x' * one}\n" for one in lengths), 1, ""
    while line:
        page, _, note = texts.page(whole, line).partition("[lines ")
        found, line = found + page, note and int(note.rpartition("=")[2][:-1])
    assert found == whole


def test_the_first_stored_tree_format_is_readable():
    part = b"\x81\xc4\x0bworkspace/a\x97\xa4file\xcd\x01\xa4\x05\x02\x91\xa1c\xc4\x00\xa0"
    digests = ["ab" if at == 16 else "" for at in range(64)]
    record = decode_record(
        b"\x92\xdc\x00\x40" + b"\xc4\x00" * 16 + b"\xc4\x01\xab" + b"\xc4\x00" * 47 + b"\xa4done"
    )
    tree = Tree().loaded(record.digests, {"ab": part})
    assert (record.result, tree.digests, tree.entries) == (
        "done",
        tuple(digests),
        {b"workspace/a": Entry("file", 0o644, 5, 2, ("c",))},
    )
    assert tree.changed({b"workspace/a": None})[0].entries == {}
