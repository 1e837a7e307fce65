"""Workspaces on the real platform, in an encrypted home: chats, branches, people, crashes, rules and rehearsals."""

import asyncio
import json
import os
import random
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import openai
import psutil
import pytest

sys.path += [str(Path(__file__).parents[1] / one) for one in ("models", "compute/sandbox")]
from ray_kit import CommandLine, contents, kill9, local_node, pids, until
from sandbox_kit import needs_container
from scripted_server import Say, scripted

from aip import File
from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions, free_port
from aip.client import Place, RemotePlatform, connect
from aip.errors import NotFound, PlanInvalid
from aip.gateway.app import application
from aip.gateway.mounts.front_ends import OPENAI
from aip.gateway.transport.listen import Endpoint
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart]

AGENTS = """
import aip

class Analyst(aip.LLMAgent):
    model = "writer"
    workspace = True
    steps_max = 40

    @aip.capability
    async def confirm(self, ctx: aip.Context) -> str:
        return await ctx.question("Go on?")
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: lab}
untrusted: approval
models:
  writer: {base_url: "URL", model: small}
agents:
  analyst: {use: "analysts:Analyst", config: {skills: skills}}
  boxed: {use: "analysts:Analyst", isolation: container, config: {workspace: true}}
"""
ANALYST = "lab.analyst"


def think(request):
    """Makes the calls of the prompt's first line one after the other, a text being a command. Answers with their outputs."""
    messages = request["messages"]
    at = max(place for place, one in enumerate(messages) if one["role"] == "user")
    content = messages[at]["content"]
    calls = json.JSONDecoder().raw_decode(content if isinstance(content, str) else content[0]["text"])[0]
    results = [one["content"] for one in messages[at:] if one["role"] == "tool"]
    if len(results) < len(calls):
        call = calls[len(results)]
        return Say(
            calls=(("run", {"command": call}) if isinstance(call, str) else tuple(call),),
            first_call=len(results),
        )
    return Say(
        "said " + "".join(json.loads(one)["output"] if one.startswith("{") else f"{one}\n" for one in results)
    )


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    needs_container()
    home, folder = Home(tmp_path_factory.mktemp("home")), tmp_path_factory.mktemp("lab")
    patch = pytest.MonkeyPatch()
    patch.setenv("LAB_HOME_KEY", os.urandom(32).hex())
    (home.root / "aip.yaml").write_text("at_rest: {key: 'secret:LAB_HOME_KEY'}")
    (folder / "analysts.py").write_text(AGENTS)
    (skill := folder / "skills" / "greet").mkdir(parents=True)
    (skill / "SKILL.md").write_text("---\nname: greet\ndescription: Greets.\n---\nRun hello.sh.")
    (skill / "hello.sh").write_text("#!/bin/sh\necho hello")
    place, is_up, is_over = Endpoint("127.0.0.1", free_port()), threading.Event(), threading.Event()

    async def gateway():
        app = application(home, [place], mounts=[OPENAI])
        async with app.router.lifespan_context(app):
            is_up.set()
            await asyncio.to_thread(is_over.wait)

    try:
        with scripted(think) as model, connect(home, start=True, idle_stop_s=0) as platform:
            minted = {name: mint(DEFAULT, Role.USER, f"user:{name}", time.time()) for name in ("ada", "bob")}
            with ProjectStore(home).changed(lambda changes: None) as page:
                for record, _ in minted.values():
                    page.add_key(record)
                page.put(msgspec.structs.replace(page.project(DEFAULT), uses=("*", f"chat:{ANALYST}")))
            (folder / "plan.yaml").write_text(PLAN.replace("URL", model.url))
            list(platform.watch(platform.submit(folder / "plan.yaml", {})))
            (serving := threading.Thread(target=asyncio.run, args=(gateway(),))).start()
            assert is_up.wait(120)
            keys = {name: key for name, (_, key) in minted.items()}
            people = {name: RemotePlatform(Place(place.url, key)) for name, key in keys.items()}
            yield SimpleNamespace(
                home=home, folder=folder, owner=platform, url=place.url, keys=keys, model=model, **people
            )
            for one in people.values():
                one.close()
            is_over.set()
            serving.join()
    finally:
        is_over.set()
        launcher.stop(home)
        patch.undo()


def send(person, *calls, after=None, files=(), agent=ANALYST):
    conversation = after["conversation"] if after else ""
    return person.chat.send(json.dumps(calls), agent=agent, conversation=conversation, files=files)


def ended(person, turn):
    def last():
        found = person.chat.conversation(turn["conversation"])["turns"][-1]
        return found["state"] not in ("accepted", "working") and found

    return until(last, 300)


def say(person, *calls, **more):
    return ended(person, send(person, *calls, **more))


def output(turn):
    assert turn["state"] == "done", turn
    return turn["text"].removeprefix("said ").split()


def sleeper(mark):
    return next(
        (one for one in psutil.process_iter(["cmdline"]) if one.info["cmdline"] == ["sleep", mark]), None
    )


def test_a_chat_keeps_its_files_and_shares_a_result_without_an_approval(lab):
    total = "awk '{s += $1} END {print s}' /attachments/sales.csv > total.txt"
    first = say(lab.ada, total, "/skills/greet/hello.sh", files=[File("sales.csv", "4\n5\n")])
    assert output(first) == ["hello"]
    second = say(
        lab.ada,
        ("share", {"path": "total.txt"}),
        "cat /attachments/*",
        after=first,
        files=[File("sales.csv", "7\n")],
    )
    (link,) = [link for event in second["events"] for link in event.get("files", ())]
    assert lab.ada.chat.download(link) == File("total.txt", "9\n")
    assert output(say(lab.ada, "cat /attachments/sales.csv '/attachments/sales (2).csv'", after=first)) == [
        "7",
        "4",
        "5",
    ]


def test_no_other_person_or_conversation_sees_a_file_and_it_goes_with_its_conversation(lab):
    file = File("salary.txt", "earns 9000\n")
    own = say(lab.ada, "echo earns $((9 * 1000)) | tee salary.txt > /tmp/salary.txt")
    for person in (lab.bob, lab.ada):
        assert output(say(person, "grep -rs earns /workspace /tmp/*.txt /dev/shm; echo none")) == ["none"]
        by_digest = json.dumps([("write", {"path": "x", "file": f"aip-file:{file.sha256}"})])
        hidden = person.chat.send(by_digest.replace("aip-file", "aip\\u002dfile"), agent=ANALYST)
        assert "there is no file" in ended(person, hidden)["text"]
    with pytest.raises(NotFound):
        lab.bob.chat.download(file.link)
    assert len(list(lab.home.artifacts.rglob(file.sha256[2:]))) == 1
    assert not any(
        b"earns 9000" in data or b"salary" in data for data in contents(lab.home.artifacts).values()
    )
    lab.ada.chat.delete(own["conversation"])
    assert not list(lab.home.artifacts.rglob(file.sha256[2:]))


@pytest.mark.nightly
def test_a_regenerated_or_edited_turn_begins_with_the_files_of_its_branch(lab):
    """Y2."""
    client = openai.OpenAI(base_url=f"{lab.url}/openai/v1", api_key=lab.keys["ada"], timeout=300)

    def ask(earlier, command):
        messages = [*earlier, {"role": "user", "content": json.dumps([command])}]
        answer = client.chat.completions.create(model=ANALYST, messages=messages).choices[0].message.content
        return [*messages, {"role": "assistant", "content": answer}], answer.split()[1:]

    first, _ = ask([], "echo one > log; echo $RANDOM$RANDOM")
    for _ in range(2):
        second, found = ask(first, "echo two >> log; cat log")
        assert found == ["one", "two"]
    assert "not undone" not in json.dumps(lab.model.requests[-1])
    assert ask(second, "echo three >> log; cat log")[1] == ["one", "two", "three"]
    edited, found = ask(first, "echo other >> log; cat log")
    assert (found, ask(edited, "cat log")[1]) == (["one", "other"], ["one", "other"])


@pytest.mark.nightly
def test_a_fork_of_a_conversation_begins_with_the_files_of_its_place_and_keeps_them(lab):
    first = say(lab.bob, "echo one > log; echo forked")
    say(lab.bob, "echo two >> log", after=first)
    history = [{"role": "user", "content": first["prompt"]}, {"role": "assistant", "content": first["text"]}]
    fork = ended(lab.bob, lab.bob.chat.send(json.dumps(["cat log"]), agent=ANALYST, history=history))
    assert (output(fork), fork["conversation"] != first["conversation"]) == (["one"], True)
    lab.bob.chat.delete(first["conversation"])
    assert output(say(lab.bob, ("read", {"path": "log"}), after=fork)) == ["one"]


@pytest.mark.nightly
def test_sandboxed_agent_has_a_workspace_only_if_the_plan_grants_it(lab, tmp_path):
    assert output(say(lab.owner, "echo 1 > a", "cat a", agent="lab.boxed")) == ["1"]
    (tmp_path / "analysts.py").write_text(AGENTS)
    plan = (
        PLAN.replace("URL", lab.model.url)
        .replace(", config: {workspace: true}", "")
        .replace("skills: skills", "")
    )
    (tmp_path / "plan.yaml").write_text(plan.replace("name: lab", "name: other"))
    with pytest.raises(PlanInvalid) as refused:
        lab.owner.submit(tmp_path / "plan.yaml", {})
    assert "sandboxed code cannot give itself a workspace" in str(refused.value.details)


@pytest.mark.nightly
def test_each_item_of_a_task_has_its_own_files(lab, tmp_path):
    (tmp_path / "plan.yaml").write_text(f"""
apiVersion: aip/v3
kind: Plan
metadata: {{name: batch}}
models:
  writer: {{base_url: "{lab.model.url}", model: small}}
agents:
  analyst: {{use: "aip.models:LLMAgent", config: {{model: writer, workspace: true}}}}
tasks:
  count: {{agent: analyst, capability: ask, for_each: [1, 1, 1], with: {{prompt: '["echo x >> log", "cat log"]'}}}}
outputs:
  said: "${{{{ tasks.count.output }}}}"
""")
    assert lab.owner.result(lab.owner.submit(tmp_path / "plan.yaml", {}))["said"] == ["said x\n"] * 3


@pytest.mark.nightly
def test_a_rule_holds_a_command_and_the_files_outlast_the_wait_and_an_update(lab):
    aip, rules = CommandLine(lab.home), lab.home.root / "rules.yaml"
    rules.write_text(
        "rules:\n  - {capability: workspace.run, when: \"args.command.contains('rm ')\", then: approval}"
    )
    aip("policy", "reload", rules)
    turn = say(lab.owner, "echo 1 >> a; touch b", "rm b; echo 2 >> a", "ls; cat a; /skills/greet/hello.sh")
    assert turn["state"] == "held"
    (lab.folder / "skills/greet/hello.sh").write_text("#!/bin/sh\necho hello # Edited.")
    aip("submit", lab.folder / "plan.yaml", "--update")
    lab.owner.chat.resume(turn["conversation"], [{"id": turn["interrupts"][0]["id"], "approve": True}])
    until(lambda: ended(lab.owner, turn)["state"] != "held")
    assert output(ended(lab.owner, turn)) == ["a", "1", "2", "hello"]
    rules.write_text("rules: []")
    aip("policy", "reload", rules)


@pytest.mark.nightly
def test_a_rehearsal_runs_commands_on_the_files_before_the_turn_and_stores_nothing(lab):
    first = say(lab.owner, "echo one >> log")
    assert output(say(lab.owner, "echo two >> log", "cat log", after=first)) == ["one", "two"]
    before, asked = contents(lab.home.artifacts / "people"), len(lab.model.requests)
    lab.owner.result(run := lab.owner.rehearse(lab.folder / "plan.yaml", limit=1, noise=0))
    assert len(list(lab.owner.rehearsal_cases(run))) == 1
    assert json.loads(lab.model.requests[asked:][-1]["messages"][-1]["content"])["output"] == "one\ntwo\n"
    assert contents(lab.home.artifacts / "people") == before
    assert output(say(lab.owner, "cat log", after=first)) == ["one", "two"]


def victims(lab):
    """The processes on the way of a command."""
    cells = {one["cell"] for one in lab.owner.agents() if one["address"].startswith(("workspace", "analyst"))}
    return {name: pid for name, pid in pids(lab.owner).items() if name in (*cells, "broker", "checkpoint-0")}


def test_a_kill_during_a_command_ends_its_processes_and_doubles_no_write(lab):
    mark = f"600.{random.randrange(10**8)}"
    turn = send(lab.ada, "echo 1 >> log", f"echo 2 >> log; (sleep {mark}; true) 2>/dev/null", "cat log")
    first = until(lambda: sleeper(mark))
    keeper = next(one for one in first.parents() if "commands.launcher" in " ".join(one.cmdline()))
    launcher_process = keeper.parent()
    kill9(launcher_process.ppid())
    until(
        lambda: (
            not any(
                one.is_running() and one.status() != "zombie" for one in (first, keeper, launcher_process)
            )
        )
    )
    until(lambda: sleeper(mark)).kill()  # The command runs again, and this lets it end.
    assert output(ended(lab.ada, turn)) == ["1", "2"]


@pytest.mark.nightly
@pytest.mark.parametrize("victim", range(4))
@pytest.mark.parametrize("step", range(6))
def test_a_kill_at_every_step_gives_the_same_tree(lab, step, victim):
    calls = [
        "echo 1 >> log",
        ("write", {"path": "d/a", "text": "x"}),
        ("edit", {"path": "d/a", "old": "x", "new": "xx"}),
        "sleep 0.1; mv d e; echo 2 >> log",
        "seq 300 | split -l1 - e/part-; echo 3 >> log",
        "rm e/part-a*; echo 4 >> log",
    ]
    first = say(lab.ada, "true")
    pid, asked = sorted(found := victims(lab).items())[victim % len(found)][1], len(lab.model.requests)
    turn = send(lab.ada, *calls, after=first)
    while len(lab.model.requests) <= asked + step:
        time.sleep(0.001)
    time.sleep(random.Random(step * 4 + victim).uniform(0, 0.05))
    kill9(pid)
    assert ended(lab.ada, turn)["state"] == "done"
    assert output(say(lab.ada, "cat log; ls . e | wc -l; cat e/a", after=first)) == [
        "1",
        "2",
        "3",
        "4",
        "280",
        "xx",
    ]


@pytest.mark.nightly
def test_the_files_follow_to_another_node_and_outlast_aip_down_and_a_restored_backup(tmp_path):
    needs_container()
    homes, mark = [Home(tmp_path / name) for name in ("home", "restored")], f"3.{random.randrange(10**8)}"
    (folder := tmp_path / "lab").mkdir()
    (folder / "analysts.py").write_text(AGENTS)

    def node_of_workspace(platform):
        (cell,) = {one["cell"] for one in platform.agents() if "aip-workspace:" in one["address"]}
        pools = platform.ask("orchestrator", "membership")["pools"].values()
        return next(one["node"] for pool in pools for one in pool if one["cell_id"] == cell)

    try:
        with scripted(think) as model:
            plan = PLAN.replace("URL", model.url).replace("skills: skills", "").partition("  boxed")[0]
            (folder / "plan.yaml").write_text(plan)
            with connect(homes[0], start=True, options=LaunchOptions(nodes=2), idle_stop_s=0) as platform:
                list(platform.watch(platform.submit(folder / "plan.yaml", {})))
                first = say(
                    platform, "echo 1 >> log; head -c 30M /dev/urandom > large; sha256sum large > sum"
                )
                lost, turn = (
                    node_of_workspace(platform),
                    send(platform, f"echo 2 >> log; sleep {mark}", after=first),
                )
                until(lambda: sleeper(mark))
                local_nodes.kill(platform.record, local_node(platform.record, lost.removeprefix("node-")))
                assert ended(platform, turn)["state"] == "done"
                assert node_of_workspace(platform) not in (lost, "node-0")
                CommandLine(homes[0])("backup", tmp_path / "backup.tar")
            launcher.stop(homes[0])
            CommandLine(homes[1])("restore", tmp_path / "backup.tar")
            for home in homes:
                with connect(home, start=True, idle_stop_s=0) as platform:
                    found = say(platform, "cat log; sha256sum -c sum", after=first)
                    assert output(found) == ["1", "2", "large:", "OK"]
                launcher.stop(home)
    finally:
        for home in homes:
            launcher.stop(home)
