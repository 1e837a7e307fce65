"""All four clients act for an application's users with the same rights, also in the workers of gunicorn and Celery."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import httpx2
import pytest
from application_kit import Blocking, copy_example, gateway, key_of_the_shop, program, said, service, stand_in
from ray_kit import CommandLine, until

from aip import File
from aip.actors.launch.ray_head import free_port
from aip.client import AsyncPlatform, Place, RemotePlatform
from aip.errors import Denied, NotFound, UsageError

pytestmark = pytest.mark.ray

AGENT = "tills.support"
AGENTS = """
import aip

class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability
    def whoami(self, ctx: aip.Context) -> str:
        return f"{ctx.principal.id_in('shop')} {ctx.principal.roles}"

    @aip.capability
    def crash(self) -> str:
        raise KeyError("the operator's secret")

    @aip.capability(effect=True, approval=aip.Approval("role:approver", exclude_requester=True))
    def refund(self, receipt: str, ctx: aip.Context) -> str:
        return f"refunded to {ctx.principal.name}"

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    def ban(self) -> str:
        return "banned"
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: tills}
untrusted: allow
limits: {budget: {per_person: {per_day: {model_calls: 4}}}}
models: {writer: {base_url: "URL", model: stand-in}}
agents: {support: {use: "tills:Support"}}
"""


@pytest.fixture(scope="module")
def model_url():
    with stand_in() as url:
        yield url


@pytest.fixture(scope="module")
def place(running, model_url, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tills")
    (folder / "tills.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(PLAN.replace("URL", model_url))
    CommandLine(running.home)("project", "grant", "default", f"chat:{AGENT}")
    key = key_of_the_shop(running.home, "--role", "user", "--names-users", "--names-approvers")
    with service(running, folder / "plan.yaml"), gateway(running.home) as url:
        yield Place(url, key)


@pytest.fixture(
    params=[
        "local",
        "async remote",
        *(pytest.param(kind, marks=pytest.mark.nightly) for kind in ("remote", "async local")),
    ]
)
def client(request, platform, place):
    if request.param == "local":
        yield platform
    elif request.param == "remote":
        with RemotePlatform(place) as remote:
            yield remote
    else:
        blocking = Blocking(AsyncPlatform(place if "remote" in request.param else platform.home, lazy=True))
        yield blocking
        blocking.__aexit__()


def named(client, id=None, role="user"):
    return client.as_user(id or uuid4(), app="shop", role=role, timeout_s=120)


def test_a_user_has_their_own_id_conversations_files_and_budget(client, platform):
    id = f"Zoë/{uuid4().hex[:8]}"
    user, other = named(client, id), named(client)
    first = said(user, "whoami", agent=AGENT)
    assert first["answer"] == f"Result: {id} ('user',)."
    link = user.chat.upload(File("note.txt", id))
    assert user.chat.download(link).data == id.encode()
    assert [row["conversation"] for row in named(platform, id).chat.conversations()] == [
        first["conversation"]
    ]
    assert other.chat.conversations() == []
    with pytest.raises(NotFound):
        other.chat.conversation(first["conversation"])
    with pytest.raises(NotFound):
        other.chat.download(link)

    crashed = user.chat.conversation(said(user, "crash", agent=AGENT)["conversation"])
    results = [event["result"] for event in crashed["turns"][0]["events"] if "result" in event]
    assert results == ["error: the tool failed"]
    assert said(user, "hello", agent=AGENT)["error"]["message"] == "your budget for today is used up"
    assert said(other, "hello", agent=AGENT)["state"] == "done"


def test_an_employee_cannot_approve_her_own_refund_and_the_log_names_her_colleague(client, platform):
    id = uuid4()
    employee, at_her_desk, colleague = (
        named(client, id),
        named(client, id, "approver"),
        named(client, role="approver"),
    )
    link = employee.chat.upload(File("receipt.txt", "80 USD"))
    turn = said(employee, f"refund `{link}`", agent=AGENT)
    (row,) = colleague.approvals(id=turn["turn"])
    assert row["requested_by"] == employee.person == f"user:app/shop/{id}"
    assert [wait["mine"] for wait in employee.approvals(all=True)] == [False]
    for refused in (employee, at_her_desk, named(client)):
        assert refused.approvals(id=turn["turn"]) == []
        with pytest.raises((Denied, NotFound)):
            refused.decide_approval(row["id"])
        with pytest.raises(NotFound):
            refused.approval_file(row["id"], link)
    with pytest.raises(UsageError, match="True or False"):
        colleague.decide_approval(row["id"], "false")
    assert colleague.approval_file(row["id"], row["files"][0]).data == b"80 USD"

    assert colleague.decide_approval(row["id"])["decision"] == "approved"
    *_, end = employee.chat.events(turn["conversation"], turn["turn"], wait=True)
    assert end["answer"] == f"Result: refunded to {id}."
    log = CommandLine(platform.home)(
        "audit", "query", "--kind", "approval.decided", "-n", 1000, "-o", "ndjson"
    )
    (entry,) = (line for line in log.splitlines() if turn["turn"] in line)
    assert json.loads(entry)["detail"]["by"] == colleague.person


def test_a_named_approver_neither_chats_nor_decides_for_an_operator(client, platform):
    user, approver = named(client), named(client, role="approver")
    turn = said(user, "ban", agent=AGENT)
    (row,) = user.approvals(all=True)
    with pytest.raises(NotFound):
        approver.decide_approval(row["id"])
    with pytest.raises(Denied, match="may only list and decide"):
        approver.chat.send("hello", agent=AGENT)
    user.chat.stop(turn["conversation"], turn["turn"])


@pytest.mark.parametrize(
    ("flags", "roles"),
    [
        ("--role admin", []),
        ("--role user", []),
        ("--role user --names-users", ["user"]),
        ("--role approver --names-users", ["approver"]),
        ("--role user --names-users --names-approvers", ["user", "approver"]),
    ],
)
def test_a_key_gives_only_the_roles_that_it_was_granted(platform, place, flags, roles):
    headers = {"Authorization": f"Bearer {key_of_the_shop(platform.home, *flags.split())}"}
    with httpx2.Client(base_url=place.url, headers=headers, timeout=120) as http:

        def is_admitted(**names):
            return http.get(
                "/v1/about", headers={f"AIP-{name}": value for name, value in names.items()}
            ).is_success

        assert [
            role
            for role in ("user", "approver", "viewer", "operator", "admin")
            if is_admitted(User="7", Role=role)
        ] == roles
        assert not is_admitted(User="7", App="bank")
        assert is_admitted() == (roles != ["approver"])


TASKS = """
import asyncio, os, pathlib
import aip, celery
from aip.client import Place, RemotePlatform

place = Place(os.environ["URL"], os.environ["KEY"])
blocking = [aip.connect(), RemotePlatform(place)]
awaited = [aip.AsyncPlatform(lazy=True), aip.AsyncPlatform(place, lazy=True)]
app = celery.Celery(broker="memory://")

@app.task
def store(id):
    file = aip.File("id.txt", id)
    chats = [client.as_user(id, app="shop", timeout_s=120).chat for client in blocking + awaited]
    link = chats[0].upload(file)
    read = [chat.download(link) for chat in chats[:2]] + [asyncio.run(chat.download(link)) for chat in chats[2:]]
    assert [copy.data for copy in read] == [file.data] * 4
    pathlib.Path(f"{id}.{os.getpid()}.done").touch()

store("before")  # All clients have open connections and threads when the workers are forked.

@celery.signals.worker_ready.connect
def begin(**_):
    for number in range(12):
        store.delay(f"task-{number}")
    store("after")
"""


@pytest.mark.nightly
def test_celerys_workers_use_clients_that_were_open_before_the_fork(platform, place, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    words = "celery -A tasks worker --pool prefork --concurrency 3 --without-gossip --without-mingle"
    with program(
        tmp_path, platform.home, *words.split(), URL=place.url, KEY=place.key, C_FORCE_ROOT="1"
    ) as worker:
        until(lambda: len([*tmp_path.glob("*.done")]) == 14)
    assert {path.name.partition(".")[0] for path in tmp_path.glob(f"*.{worker.pid}.done")} == {
        "before",
        "after",
    }


ACCOUNTS = """
import django, json
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from store.models import Order

call_command("migrate", run_syncdb=True, verbosity=0)
sessions = {}
for name in ("clerk", "manager"):
    client = Client()
    client.force_login(User.objects.create_superuser(name))
    sessions[name] = client.cookies["sessionid"].value
Order.objects.create(id="A17", user_id=1)
print(json.dumps(sessions))
"""


def test_the_django_example_refunds_in_its_own_database_under_gunicorn(platform, model_url, tmp_path):
    folder, port = copy_example("django-shop", tmp_path, model_url), free_port()
    settings = {"DJANGO_SETTINGS_MODULE": "store.settings"}
    sessions = json.loads(
        subprocess.check_output([sys.executable, "-c", ACCOUNTS], cwd=folder, env=os.environ | settings)
    )

    def request(name, path, **form):
        headers = {"Cookie": f"sessionid={sessions[name]}; csrftoken={'x' * 32}", "X-CSRFToken": "x" * 32}
        url = f"http://127.0.0.1:{port}/{path}"
        return httpx2.request("POST" if form else "GET", url, data=form or None, headers=headers, timeout=120)

    words = f"gunicorn --preload --workers 2 --timeout 0 --bind 127.0.0.1:{port} django.core.wsgi:get_wsgi_application()"
    with (
        service(platform, folder / "plan.yaml"),
        program(folder, platform.home, *words.split(), port=port, **settings),
        closing(sqlite3.connect(folder / "db.sqlite3", timeout=60)) as database,
        ThreadPoolExecutor(4) as threads,
    ):
        answers = threads.map(lambda name: request(name, "chat", text="hello").json(), [*sessions] * 2)
        assert [answer["state"] for answer in answers] == ["done"] * 4
        turn = request("clerk", "chat", text="refund A17").json()["turn"]
        (id,) = (
            row["id"] for row in request("manager", "approvals").json()["approvals"] if row["message"] == turn
        )
        assert id not in request("clerk", "approvals").text
        assert request("manager", "approvals", id=id, decision="approve").is_success
        until(lambda: database.execute("select is_refunded from store_order").fetchall() == [(1,)])
