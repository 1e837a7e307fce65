"""People's files on the real platform, in an encrypted home: from each client to a model and its tools, and back."""

import asyncio
import base64
import json
import os
import re
import subprocess
import sys
import tarfile
import threading
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import httpx2
import msgspec
import openai
import pytest
from a2a.types import SendMessageResponse, TaskState
from google.protobuf.json_format import Parse
from warm_python import WARM_PYTHON

sys.path += [str(Path(__file__).parents[1] / "models"), str(Path(__file__).parents[1])]
from document_files import docx, pdf
from ray_kit import kill9, pids, until
from scripted_server import Say, scripted

from aip import File
from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.client import Place, RemotePlatform, connect
from aip.errors import InvalidPayload, NotFound
from aip.gateway.app import application
from aip.gateway.mounts.a2a import A2A
from aip.gateway.mounts.front_ends import AG_UI, OPENAI
from aip.gateway.transport.listen import Endpoint
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart]

AGENTS = """
import aip

def shout(file: aip.File) -> aip.File:
    return aip.File("loud.html", file.text().upper())

@aip.capability(effect=True)
def archive(file: aip.File) -> aip.File:
    return aip.File("receipt.txt", f"archived {file.text()}")

async def later(file: aip.File, ctx: aip.Context) -> str:
    return await ctx.send(ctx.agent, {"file": file.link}, "shout")

class Clerk(aip.LLMAgent):
    model = "writer"
    tools = [shout, archive, later]
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: office}
untrusted: approval
models:
  writer: {base_url: "URL", model: small}
agents:
  clerk: {use: "clerks:Clerk"}
"""
CLERK = "office.clerk"
GIF = "R0lGODlhAQABAAAAACwAAAAAAQABAAACAkQBADs="
PICTURED = File("towns.html", "<p>Köln<img src=map.png>")
GAP = "towns.html: 1 picture is not read."


def think(request):
    """Calls the tool that the prompt begins with, on the last digest in it. Else repeats all that users have said."""
    last = request["messages"][-1]
    if last["role"] == "user" and str(last["content"]).startswith("open"):
        return Say(calls=(("open_page", {"file": "long.txt", "part": 35}),))
    if last["role"] == "tool":
        return Say(last["content"])
    if called := re.match(r"(shout|archive|later).*([0-9a-f]{64})", str(last["content"]), re.DOTALL):
        return Say(calls=((called[1], {"file": f"aip-file:{called[2]}"}),))
    return Say(str([one["content"] for one in request["messages"] if one["role"] == "user"]))


def serve(platform, folder, plan):
    (folder / "clerks.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(plan)
    list(platform.watch(platform.submit(folder / "plan.yaml", {})))


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    home, folder = Home(tmp_path_factory.mktemp("home")), tmp_path_factory.mktemp("office")
    patch = pytest.MonkeyPatch()
    patch.setenv("FILES_HOME_KEY", os.urandom(32).hex())
    (home.root / "aip.yaml").write_text("at_rest: {key: 'secret:FILES_HOME_KEY'}")
    place, is_up, is_over = Endpoint("127.0.0.1", free_port()), threading.Event(), threading.Event()

    async def gateway():
        app = application(home, [place], mounts=[OPENAI, AG_UI, A2A])
        async with app.router.lifespan_context(app):
            is_up.set()
            await asyncio.to_thread(is_over.wait)

    try:
        with scripted(think) as model, connect(home, start=True, idle_stop_s=0) as platform:
            roles = {"ada": Role.USER, "bob": Role.USER, "eva": Role.ADMIN}
            minted = {name: mint(DEFAULT, role, f"user:{name}", time.time()) for name, role in roles.items()}
            with ProjectStore(home).changed(lambda changes: None) as page:
                for record, _ in minted.values():
                    page.add_key(record)
                page.put(msgspec.structs.replace(page.project(DEFAULT), uses=("*", f"chat:{CLERK}")))
            serve(platform, folder, PLAN.replace("URL", model.url))
            (serving := threading.Thread(target=asyncio.run, args=(gateway(),))).start()
            assert is_up.wait(120)
            keys = {name: key for name, (_, key) in minted.items()}
            people = {name: RemotePlatform(Place(place.url, key)) for name, key in keys.items()}
            yield SimpleNamespace(home=home, owner=platform, url=place.url, keys=keys, model=model, **people)
            for one in people.values():
                one.close()
            is_over.set()
            serving.join()
    finally:
        is_over.set()
        launcher.stop(home)
        patch.undo()


def ended(person, turn):
    list(person.chat.events(turn["conversation"], turn["turn"]))
    return person.chat.conversation(turn["conversation"])["turns"][-1]


def say(person, text, *files, after=None, agent=CLERK):
    conversation = after["conversation"] if after else ""
    return ended(person, person.chat.send(text, agent=agent, conversation=conversation, files=files))


def returned(person, turn):
    (link,) = [link for event in turn["events"] for link in event.get("files", ())]
    return person.chat.download(link)


def copies(office, file):
    return list(office.home.artifacts.rglob(file.sha256[2:]))


def http(office, person, method, path, **sent):
    headers = {"Authorization": f"Bearer {office.keys[person]}", "A2A-Version": "1.0"}
    return httpx2.request(method, office.url + path, headers=headers, timeout=120, **sent)


def test_a_file_is_stored_once_encrypted_and_goes_with_its_last_conversation(office):
    ada, file = office.ada, File("Rechnung (März).pdf", pdf("Total 4711"))
    first, second = say(ada, "", file), say(ada, "shout", file)
    assert "Total 4711" in say(ada, "And now?", after=first)["text"]
    assert ada.chat.conversation(first["conversation"])["title"] == file.name
    assert (made := returned(ada, second)) == File("loud.html", "TOTAL 4711")
    (stored,) = copies(office, file)
    assert b"%PDF" not in stored.read_bytes()
    ada.chat.delete(second["conversation"])
    assert (copies(office, made), ada.chat.download(file.link)) == ([], file)
    ada.chat.delete(first["conversation"])
    assert not copies(office, file)


def test_a_message_of_a_chats_agent_reads_its_file_and_does_not_keep_it(office):
    turn = say(office.owner, "later", file := File("memo.txt", "soon"))
    assert (
        until(lambda: office.owner.message(turn["text"])["answer"]) == File("loud.html", "SOON").model_dump()
    )
    office.owner.chat.delete(turn["conversation"])
    assert not copies(office, file)


def test_no_other_person_or_conversation_reaches_a_file_by_its_digest(office):
    file = File("salary.txt", "earns 9000")
    say(office.ada, "Read", file)
    for other in (office.bob, office.eva, office.owner):
        with pytest.raises(NotFound):
            other.chat.download(file.link)
        with pytest.raises(NotFound):
            say(other, file.link)
    for person in (office.bob, office.ada):
        assert "there is no file" in say(person, f"shout {file.sha256}")["text"]
    assert "is not shown" in office.eva.call(f"{CLERK}/any", "ask", {"prompt": file.link})


def test_only_its_person_rates_a_turn_and_finds_it_by_the_rating(office):
    turn = say(office.ada, "Rate me")
    place = turn["conversation"], turn["turn"]
    for rating in ("good", "bad"):
        office.ada.chat.rate(*place, rating, "Too short")
    with pytest.raises(NotFound):
        office.bob.chat.rate(*place, "good")
    assert ended(office.ada, turn)["rating"] == "bad"
    (row,) = office.owner.transcripts(rating="bad")["transcripts"]
    assert office.owner.transcript(row["id"])["comment"] == "Too short"
    assert (
        not office.eva.transcripts(rating="bad")["transcripts"]
        + office.owner.transcripts(rating="good")["transcripts"]
    )


def test_download_is_served_as_an_attachment_not_as_html(office):
    office.ada.chat.upload(file := File("a.html", "<script>alert(1)</script>"))
    answer = http(office, "ada", "GET", f"/v1/chat/files/{file.sha256}", params={"name": 'a"\r\nX: y.html'})
    assert (answer.content, answer.headers["content-type"]) == (file.data, "application/octet-stream")
    assert answer.headers["content-disposition"] == "attachment; filename*=UTF-8''a%22X%20y.html"


def test_an_unreadable_file_is_refused_with_its_cause_and_leaves_nothing(office):
    first, file = say(office.bob, "Hello"), File("locked.pdf", pdf("x", encrypted=True))
    with pytest.raises(InvalidPayload, match=r"locked\.pdf.*(encrypted|password)"):
        say(office.bob, "Read", file, after=first)
    assert (say(office.bob, "Then not", after=first)["text"], copies(office, file)) == (
        "['Hello', 'Then not']",
        [],
    )


def test_scan_reaches_the_model_and_the_user_is_told_of_omitted_content(office):
    turn = say(office.ada, "Read", File("scan.pdf", pdf("")), File("long.txt", "word " * 90_000))
    assert "data:image/jpeg" in str(office.model.requests[-1]["messages"])
    assert [one.partition(" of ")[0] for one in turn["left_out"]] == ["long.txt: Only the first 400,000"]
    assert (
        list(office.ada.chat.events(turn["conversation"], turn["turn"]))[-1]["left_out"] == turn["left_out"]
    )


def test_a_write_after_a_file_waits_for_an_approval_also_across_a_crash(office):
    turn = say(office.eva, "archive", File("order.txt", "pay me"))
    assert turn["state"] == "held", turn["text"]
    kill9(pids(office.owner)["broker"])
    office.owner.decide_approval(until(lambda: office.owner.approvals(all=True, id=turn["turn"]))[0]["id"])
    until(lambda: ended(office.eva, turn)["state"] != "held")
    assert returned(office.eva, ended(office.eva, turn)).data == b"archived pay me"


def test_a_call_takes_and_returns_files_and_erasure_reaches_them(office):
    file = File("note.docx", docx("call me"))
    for person in (office.owner, office.eva):
        assert "call me" in person.call(f"{CLERK}/any", "ask", {"prompt": "Read", "files": [file]})
        assert (
            base64.b64decode(person.call(f"{CLERK}/any", "shout", {"file": file})["data"]).strip()
            == b"CALL ME"
        )
    assert len(copies(office, file)) == 2
    assert http(office, "eva", "DELETE", "/v1/conversations/user:eva").is_success
    assert len(copies(office, file)) == 1


def test_the_sdk_of_openai_attaches_files_and_a_bad_one_fails_only_its_own_turn(office):
    def attach(file):
        data = f"data:application/pdf;base64,{file.model_dump()['data']}"
        return {
            "role": "user",
            "content": [{"type": "file", "file": {"filename": file.name, "file_data": data}}],
        }

    with openai.OpenAI(base_url=f"{office.url}/openai/v1", api_key=office.keys["bob"]) as client:

        def ask(*messages, user="one"):
            return (
                client.chat.completions.create(model=CLERK, messages=messages, user=user)
                .choices[0]
                .message.content
            )

        file, scan = File("a.pdf", pdf("Total 815")), attach(File("locked.pdf", pdf("", encrypted=True)))
        history = [attach(file), {"role": "assistant", "content": ask(attach(file))}, scan]
        with pytest.raises(openai.BadRequestError, match=r"locked\.pdf"):
            ask(*history)
        assert "Total 815" in ask(*history, {"role": "user", "content": "And?"})
        assert "Total 815" not in ask({"role": "user", "content": file.link}, user="another")


def test_a_picture_of_ag_ui_reaches_the_model(office):
    picture = {"type": "image", "source": {"type": "data", "value": GIF, "mimeType": "image/gif"}}
    given = {"threadId": "t", "runId": "r", "messages": [{"id": "u", "role": "user", "content": [picture]}]}
    assert f"data:image/gif;base64,{GIF}" in http(office, "ada", "POST", f"/ag-ui/{CLERK}", json=given).text


def test_a_file_of_a2a_reaches_the_model(office):
    part = {
        "raw": base64.b64encode(pdf("Total 99")).decode(),
        "filename": "b.pdf",
        "mediaType": "application/pdf",
    }
    message = {"messageId": "m", "role": "ROLE_USER", "parts": [{"text": "Read"}, part]}
    assert (
        "Total 99"
        in http(office, "eva", "POST", f"/a2a/{CLERK}/message:send", json={"message": message}).text
    )


def test_openai_sdk_is_told_of_omitted_attachments_and_the_chat_continues(office):
    part = {"type": "file", "file": {"filename": PICTURED.name, "file_data": PICTURED.model_dump()["data"]}}
    first = {"role": "user", "content": [part]}
    with openai.OpenAI(base_url=f"{office.url}/openai/v1", api_key=office.keys["bob"]) as client:
        ask = partial(client.chat.completions.create, model=CLERK)
        chunks = list(ask(messages=[first], stream=True, user="streams"))
        whole = ask(messages=[first], user="waits")
        text = whole.choices[0].message.content
        assert text == "".join(one.choices[0].delta.content or "" for one in chunks)
        assert text.rpartition("\n\n")[2].startswith(f"[Left out of the attachments: {GAP}")
        assert whole.aip_left_out == chunks[-1].aip_left_out
        assert whole.aip_left_out[0].startswith(GAP)
        then = ask(
            messages=[first, {"role": "assistant", "content": text}, {"role": "user", "content": "And?"}],
            user="waits",
        )
    assert not then.model_extra
    assert "of the attachments" not in str(office.model.requests[-1])
    assert office.bob.chat.conversations()[0]["turn_count"] == 2


def test_ag_ui_client_is_told_of_omitted_attachments_and_the_chat_continues(office):
    def run(id, *messages):
        given = {"threadId": "guess", "runId": id, "messages": messages}
        lines = http(office, "ada", "POST", f"/ag-ui/{CLERK}", json=given).text.splitlines()
        return [json.loads(one[5:]) for one in lines if one.startswith("data:")]

    source = {"type": "data", "value": PICTURED.model_dump()["data"], "mimeType": "text/html"}
    part = {"type": "document", "source": source, "metadata": {"filename": PICTURED.name}}
    *texts, closed, custom, finished = run("1", first := {"id": "u", "role": "user", "content": [part]})
    text = "".join(one.get("delta", "") for one in texts)
    assert text.startswith(f"{finished['result']}\n\n[Left out of the attachments: {GAP}")
    assert (custom["type"], custom["name"], custom["value"][0][: len(GAP)]) == (
        "CUSTOM",
        "aip.left_out",
        GAP,
    )
    answer = {"id": closed["messageId"], "role": "assistant", "content": text}
    assert [one["type"] for one in run("2", first, answer)] == ["RUN_STARTED", "CUSTOM", "RUN_FINISHED"]
    run("3", first, answer, {"id": "v", "role": "user", "content": "And?"})
    assert "of the attachments" not in str(office.model.requests[-1])
    assert office.ada.chat.conversation("guess")["turn_count"] == 2


def test_a2a_task_reports_omitted_attachments(office):
    part = {"raw": PICTURED.model_dump()["data"], "filename": PICTURED.name, "mediaType": "text/html"}
    sent = {"message": {"messageId": "g", "role": "ROLE_USER", "parts": [{"text": "Read"}, part]}}
    answer = http(office, "eva", "POST", f"/a2a/{CLERK}/message:send", json=sent)
    task = Parse(answer.text, SendMessageResponse()).task
    assert (task.status.state, len(task.artifacts[0].parts)) == (TaskState.TASK_STATE_COMPLETED, 1)
    assert task.status.message.parts[0].text.startswith(f"Left out: {GAP}")
    assert task.status.message.metadata["aip.left_out"][0].startswith(GAP)
    assert (
        http(office, "eva", "GET", f"/a2a/{CLERK}/tasks/{task.id}").json()["status"]
        == answer.json()["task"]["status"]
    )
    assert GAP in command(office, "messages", "show", task.id).decode()
    streamed = http(office, "eva", "POST", f"/a2a/{CLERK}/message:stream", json=sent).text
    assert "aip.left_out" in streamed.strip().splitlines()[-1]


def command(office, *words):
    environment = {**os.environ, "AIP_HOME": str(office.home.root)}
    return subprocess.run(
        [WARM_PYTHON, "-m", "aip.cli", *words], env=environment, check=True, stdout=subprocess.PIPE
    ).stdout


def test_the_terminal_attaches_and_saves_and_replaces_no_file(office, tmp_path):
    (tmp_path / "loud.html").write_text("mine")
    command(office, "chat", CLERK, "shout", "--file", tmp_path / "loud.html", "--save-to", tmp_path)
    assert {one.name: one.read_text() for one in tmp_path.iterdir()} == {
        "loud.html": "mine",
        "loud (2).html": "MINE",
    }


@pytest.mark.nightly
def test_a_backup_has_the_files(office, tmp_path):
    say(office.ada, "Keep", file := File("kept.txt", "for ever"))
    command(office, "backup", tmp_path / "all.tar.gz", "--plain")
    with tarfile.open(tmp_path / "all.tar.gz") as backup:
        assert any(name.endswith(file.sha256[2:]) for name in backup.getnames())


@pytest.mark.nightly
def test_an_agent_in_a_sandbox_takes_and_returns_files(office, tmp_path):
    plan = PLAN.replace("URL", office.model.url).replace("office", "boxed")
    serve(office.owner, tmp_path, plan.replace('Clerk"', 'Clerk", isolation: container'))
    turn = say(office.owner, "shout", File("c.pdf", pdf("in a box")), agent="boxed.clerk")
    assert returned(office.owner, turn).data == b"IN A BOX"
    say(office.owner, "See", File("scan.pdf", pdf("", "")), agent="boxed.clerk")
    assert str(office.model.requests[-1]["messages"]).count("data:image/jpeg") == 2
    turn = say(office.owner, "open", File("long.txt", "word " * 90_000), agent="boxed.clerk")
    assert (json.loads(turn["text"])["part"], turn["left_out"][0][:8]) == (35, "long.txt")
    id = office.owner.send("boxed.clerk/any", {"prompt": "Read", "files": [PICTURED]})
    assert until(lambda: office.owner.message(id).get("left_out"))[0].startswith(GAP)


@pytest.mark.nightly
def test_a_file_at_the_limit_goes_through_the_gateway(office):
    file = File("large.gif", base64.b64decode(GIF).ljust(25 * 2**20, b"\0"))
    assert "data:image/png;base64," in say(office.ada, "See", file)["text"]
    assert office.ada.chat.download(file.link) == file
