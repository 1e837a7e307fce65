"""The agents of frameworks on a workspace: with its tools, and deepagents with its own."""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import re
import time
from pathlib import Path
from typing import Any

import pytest
from adapter_kit import FRAMEWORKS, react, results
from crash_kit import CELL, Crash, across
from deepagents import create_deep_agent
from deepagents.backends import CompositeBackend, StateBackend
from deepagents.middleware.summarization import SummarizationMiddleware
from langchain.agents import create_agent
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.tools import tool
from workspace_kit import needs_container

import aip
from aip.adapters import current_context
from aip.adapters.deepagents import WorkspaceBackend, is_built_in, share
from aip.adapters.langgraph import agent_of, plan_model
from aip.compute.workspace.stored import Stored
from aip.errors import ApprovalNeeded, BudgetExceeded, Killed, UsageError
from aip.runtime.turns.frameworks import watch_imports
from aip.testing import ScriptedModel, configured, platform, tool_call

SALES = [aip.File("sales.csv", "4\n5\n")]
SCRIPT = "print(sum(map(int, open('/attachments/sales.csv'))), file=open('total.txt', 'w'))"
WORK = {"idempotency_key": "work"}
each_framework = pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)


@pytest.fixture(autouse=True)
def confined() -> None:
    needs_container()
    watch_imports()


def following(*answers: Any) -> ScriptedModel:
    """A model that gives these answers, by the number of its earlier ones, and then says that it is done."""

    def answer(request: dict[str, Any]) -> Any:
        return [*answers, "Done."][sum(one["role"] == "assistant" for one in request["messages"])]

    return ScriptedModel("writer", *[answer] * 40)


def deep(backend: Any = None, **more: Any) -> Any:
    return create_deep_agent(plan_model(), [share], backend=backend or WorkspaceBackend(), **more)


def adapted(graph: Any = None, **options: Any) -> Any:
    return agent_of(graph or deep(), **{"name": "reader", "steps_max": 200, "workspace": True, **options})


def own(is_sync: bool = False, **attributes: Any) -> Any:
    graph = deep()

    class Reader(aip.Agent):
        @aip.capability(durable=True)
        async def ask(self, prompt: str, ctx: aip.Context) -> str:
            return str((await graph.ainvoke({"messages": [("user", prompt)]}))["messages"][-1].text)

    class InThread(aip.Agent):
        @aip.capability(durable=True)
        def ask(self, prompt: str) -> str:
            return str(graph.invoke({"messages": [("user", prompt)]})["messages"][-1].text)

    return type("Reader", (InThread if is_sync else Reader,), {"workspace": True, **attributes})


DEEP = {"agent_of": adapted, "own": own, "thread": lambda: own(is_sync=True)}
each_deep = pytest.mark.parametrize("kind", DEEP.values(), ids=DEEP)


def execute(command: str) -> Any:
    return tool_call("execute", command=command)


@pytest.mark.matrix
@each_framework
@pytest.mark.parametrize("by_plan", [False, True])
async def test_the_calls_of_one_answer_run_in_their_order_on_the_attachments(
    framework: Any, by_plan: bool
) -> None:
    kind = framework.kind(tools=[], workspace=not by_plan)
    model = following(
        [
            tool_call("write", path="sum.py", text=SCRIPT),
            tool_call("run", command="python sum.py"),
            *(tool_call("edit", path="total.txt", old=str(n), new=str(n + 1)) for n in range(9, 15)),
            tool_call("share", path="total.txt"),
        ]
    )
    async with platform(configured(kind, "reader", {"workspace": True} if by_plan else {}), model) as p:
        assert await p.call("reader/a", "ask", prompt="Total it", files=SALES) == "Done."
    assert results(model.requests[-1])[-1] == aip.File("total.txt", "15\n").link


@pytest.mark.parametrize("build", [react, create_agent])
async def test_the_calls_keep_their_order_when_callbacks_finish_in_another(build: Any) -> None:
    class Slow(BaseCallbackHandler):
        def on_chain_start(self, *_: Any, **__: Any) -> None:
            time.sleep(next(delays))

    def graph(model: Any, tools: list[Any]) -> Any:
        return build(model, tools).with_config(callbacks=[Slow()])

    delays = itertools.cycle([0.06, 0.04, 0.02, 0])
    edits = [tool_call("edit", path="n.txt", old=str(n), new=str(n + 1)) for n in range(6)]
    model = following([tool_call("write", path="n.txt", text="0"), *edits, tool_call("share", path="n.txt")])
    async with platform(agent_of(graph, name="reader", workspace=True), model) as p:
        assert await p.call("reader/a", "ask", prompt="Count") == "Done."
    assert results(model.requests[-1])[-1] == aip.File("n.txt", "6").link


async def crashed(kind: Any, model: ScriptedModel, number: int, is_stored: bool) -> Any:
    """The answer after a crash at this step of the workspace: before its tree is stored, or before its caller records it."""
    commit, steps = Stored.commit, itertools.count(1)

    async def cut_off(stored: Stored, *given: Any) -> Any:
        if next(steps) != number:
            return await commit(stored, *given)
        if is_stored:
            await commit(stored, *given)
        crash._left = 0
        crash.loses("the step")
        raise asyncio.CancelledError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Stored, "commit", cut_off)
        async with platform(kind, model, repeat_framework_tools=[]) as p:
            crash = Crash(p.cells[CELL], 10**6)
            answer = await across(p, crash, lambda: p.call("reader/a", "ask", prompt="Go on", fields=WORK))
    assert crash.before
    return answer


@pytest.mark.matrix
@each_framework
@pytest.mark.parametrize("is_stored", [False, True])
async def test_a_crash_repeats_no_write(framework: Any, is_stored: bool) -> None:
    model = following([tool_call("run", command=f"echo {one} >> log; cat log") for one in "abc"])
    await crashed(framework.kind(tools=[], workspace=True), model, 2, is_stored)
    assert json.loads(results(model.requests[-1])[-1])["output"] == "a\nb\nc\n"


@pytest.mark.matrix
@each_deep
@pytest.mark.parametrize(("number", "is_stored"), [(1, False), (1, True), (2, True)])
async def test_a_crash_leaves_no_tool_of_a_deep_agent_in_doubt(
    kind: Any, number: int, is_stored: bool
) -> None:
    edit = tool_call("edit_file", file_path="/log", old_string="a", new_string="aa")
    model = following(execute("echo a >> log"), edit, execute("cat log"))
    await crashed(kind(), model, number, is_stored)
    assert results(model.requests[-1])[-1].startswith("aa\n\n")


@pytest.mark.parametrize("number", [2, 3, 5])
async def test_a_crash_while_a_deep_agent_stores_its_history_is_survived(number: int) -> None:
    backend = WorkspaceBackend()
    middleware = SummarizationMiddleware(
        plan_model(), backend=backend, trigger=("messages", 3), keep=("messages", 2)
    )

    def answer(request: dict[str, Any]) -> Any:
        if not request.get("tools"):
            return "A summary."
        if not (found := results(request)):
            return execute("echo first")
        if not found[-1].startswith("first"):
            return found[-1]
        return tool_call(
            "read_file", file_path=re.findall(r"/conversation_history/\w+\.md", str(request["messages"]))[-1]
        )

    model = ScriptedModel("writer", *[answer] * 40)
    history = await crashed(adapted(deep(backend, middleware=[middleware])), model, number, True)
    assert history.count("Go on") == 1


def test_a_compiled_graph_that_cannot_take_workspace_tools_is_refused() -> None:
    @tool
    async def count() -> Any:
        """Count the files."""
        return await current_context().call("aip-workspace", "run", {"command": "ls | wc -l"})

    for graph in (
        deep(),
        create_deep_agent(plan_model(), backend=WorkspaceBackend()),
        react(plan_model(), [count]),
    ):
        adapted(graph).check_framework_agent()
    for graph in (create_deep_agent(plan_model()), react(plan_model(), [])):
        with pytest.raises(UsageError, match="cannot be given the tools"):
            adapted(graph).check_framework_agent()


async def test_a_graph_that_cannot_take_workspace_tools_is_refused_if_the_plan_enables_them() -> None:
    kind = configured(adapted(react(plan_model(), []), workspace=False), "reader", {"workspace": True})
    async with platform(kind, following()) as p:
        with pytest.raises(aip.AIPError, match="cannot be given the tools"):
            await p.call("reader/a", "ask", prompt="Go")


async def test_a_deep_agent_totals_an_attachment_without_an_approval(tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text("untrusted: approval")
    model = following(
        tool_call("glob", pattern="*.csv"),
        [
            tool_call("write_file", file_path="/sum.py", content=SCRIPT),
            execute("python sum.py"),
            tool_call("share", path="/total.txt"),
        ],
    )
    async with platform(adapted(), model, policy=tmp_path) as p:
        assert await p.call("reader/a", "ask", prompt="Total it", files=SALES) == "Done."
    found, written, _, shared = results(model.requests[-1])
    assert "/attachments/sales.csv" in found
    assert (written, shared) == ("Updated file /workspace/sum.py", aip.File("total.txt", "9\n").link)


async def test_deepagents_tools_on_another_backend_need_approval_after_untrusted_input(
    tmp_path: Path,
) -> None:
    (tmp_path / "rules.yaml").write_text("untrusted: approval")
    model = following(execute("true"), tool_call("write_file", file_path="/kept/a", content="a"))
    graph = deep(CompositeBackend(WorkspaceBackend(), {"/kept/": StateBackend()}))
    async with platform(adapted(graph), model, policy=tmp_path) as p:
        with pytest.raises(ApprovalNeeded, match="write_file"):
            await p.call("reader/a", "ask", prompt="Go", files=SALES)


def test_only_the_tools_of_deepagents_on_the_backend_itself_count_as_no_effects() -> None:
    class Mirrored(WorkspaceBackend):
        pass

    def built_in(backend: Any) -> set[str]:
        return {
            name for name, one in deep(backend).nodes["tools"].bound.tools_by_name.items() if is_built_in(one)
        }

    assert built_in(None) == {
        "ls",
        "read_file",
        "write_file",
        "edit_file",
        "delete",
        "glob",
        "grep",
        "execute",
    }
    assert built_in(Mirrored()) == built_in(StateBackend()) == set()


@each_deep
async def test_deepagents_file_tools_agree_on_paths_and_a_large_result_is_read_back(kind: Any) -> None:
    def read_back(request: dict[str, Any]) -> Any:
        path = "/large_tool_results/" + results(request)[-1].partition("/large_tool_results/")[2].split()[0]
        return tool_call("read_file", file_path=path, offset=29_999, limit=1)

    model = ScriptedModel(
        "writer",
        tool_call("write_file", file_path="/notes.txt", content="one\n"),
        tool_call("grep", pattern="one"),
        tool_call("glob", pattern="/workspace/*.txt"),
        tool_call("delete", file_path="/notes.txt"),
        tool_call("read_file", file_path="/notes.txt"),
        tool_call("ls", path="/"),
        execute("seq 30000"),
        read_back,
        "Done.",
    )
    async with platform(kind(), model) as p:
        await p.call("reader/a", "ask", prompt="Go")
    *found, missing, listed, _, last = results(model.requests[-1])
    assert all("/workspace/notes.txt" in one for one in found), found
    assert "file_not_found" in missing
    assert "/attachments" in listed
    assert last.endswith("\n30000")


async def test_a_picture_is_shown_and_other_binary_files_need_a_command() -> None:
    gif = base64.b64decode("R0lGODlhAQABAAAAACwAAAAAAQABAAACAkQBADs=")
    model = following(
        execute(r"printf '\377' > b.xlsx"),
        [tool_call("read_file", file_path=one) for one in ("/attachments/a.gif", "/b.xlsx")],
    )
    async with platform(adapted(), model) as p:
        await p.call("reader/a", "ask", prompt="Look", files=[aip.File("a.gif", gif)])
    _, picture, workbook = results(model.requests[-1])
    assert picture.startswith("[picture ")
    assert "read it with a command" in workbook
    assert model.requests[-1]["messages"][-1]["content"][-1]["type"] == "image_url"


@pytest.mark.parametrize("capability", ["ls", "aip-workspace.run"])
async def test_a_deny_rule_matches_either_tool_name_and_the_model_sees_the_refusal(
    capability: str, tmp_path: Path
) -> None:
    (tmp_path / "rules.yaml").write_text(f"rules: [{{capability: {capability}, then: deny}}]")
    async with platform(adapted(), model := following(tool_call("ls", path="/")), policy=tmp_path) as p:
        await p.call("reader/a", "ask", prompt="Go")
    assert "refused" in results(model.requests[-1])[0]


@each_deep
async def test_an_approval_of_a_command_is_waited_for(kind: Any, tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text(
        "rules: [{capability: aip-workspace.run, when: 'args.command.contains(\"cat\")', then: approval}]"
    )
    model = following(execute("echo a >> log"), execute("echo b >> log; cat log"))
    async with platform(kind(), model, policy=tmp_path, repeat_framework_tools=[]) as p:
        with pytest.raises(ApprovalNeeded):
            await p.call("reader/a", "ask", prompt="Go", fields=WORK)
        p.approver = lambda _: True
        await p.call("reader/a", "ask", prompt="Go", fields=WORK)
    assert results(model.requests[-1])[-1].startswith("a\nb\n\n")


@pytest.mark.matrix
@each_deep
@pytest.mark.parametrize("error", [Killed, BudgetExceeded])
async def test_a_turn_ending_error_propagates_through_a_catch_all_tool(kind: Any, error: Any) -> None:
    model = following(tool_call("glob", pattern="*"))
    async with platform(kind(), model, budget={"workspace_s": 0} if error is BudgetExceeded else None) as p:
        if error is Killed:
            p.kill("capability:run")
        with pytest.raises(error):
            await p.call("reader/a", "ask", prompt="Go")
    assert len(model.requests) == 1


@pytest.mark.parametrize("kind", [adapted, own])
async def test_a_missing_workspace_error_names_the_setting(kind: Any) -> None:
    async with platform(kind(workspace=False), following(execute("true"))) as p:
        with pytest.raises(UsageError, match="has no workspace") as caught:
            await p.call("reader/a", "ask", prompt="Go")
    assert "workspace=True" in caught.value.hint
    with pytest.raises(UsageError, match="no agent is answering"):
        WorkspaceBackend().ls("/")
