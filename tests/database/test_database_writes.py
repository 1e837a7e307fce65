"""Programs that write into the data directory, and a web shop's routes, on the holder's machine and on others."""

import json
import shutil
import signal

import pytest
import shop_on_machines as shop
from database_machines import EMBED, PLAN, TILL, until

from aip import secret
from aip.actors.base.run_log import erase_lines, log_path
from aip.actors.database.writes import Session
from aip.actors.records.running import find
from aip.base.system import forwarding
from aip.base.system.private_file import DATABASE_RECORD, forwarding_root
from aip.client.deployment.build import prepare
from aip.consensus.file_treatment import Treatment, treatment_of
from aip.errors import PlanInvalid, PlatformUnavailable
from aip.storage import settings
from aip.storage.settings import Home

WRITER = f"""
import json, threading
from aip import secret
from aip.governance.projects.shared_file import SharedFile
from aip.storage.settings import Home
{EMBED}
counter = SharedFile(Home.find().state / "counter.json", json.loads, list)

def count(times):
    for _ in range(times):
        with counter.changed() as numbers:
            numbers.append(len(numbers))
"""
STAFF = "platform.as_user(8, app='shop', role='approver')"
UNDONE = "was changed on this machine"


def typed(machines, machine, words, **variables):
    done = machines.aip(machine, *words.split(), **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def model():
    with shop.stand_in_model() as port:
        yield port


def open_shop(machines, port, more=""):
    plan = shop.PLAN.replace("PORT", str(port)).replace("triggers:", f"{more}triggers:")
    (machines.code(plan=plan, support=shop.SUPPORT) / "books.yaml").write_text(shop.TASKS)


def test_all_that_a_follower_acknowledges_outlasts_the_holders_disk(machines, model):
    """C8, C12."""
    open_shop(machines, model)
    holder = machines.start("a", program=WRITER)
    web = machines.start("b", program=WRITER.replace(EMBED, shop.PROGRAM))
    for worker in holder, web:
        worker.ask("(counting := threading.Thread(target=count, args=[10])).start()")
    for worker in holder, web:
        worker.ask("counting.join()")
    web.ask("secret.keep_in_file('HOOK', 'made-up'), secret.keep_in_file('OLD', 'old'), secret.forget('OLD')")
    ada, bob = (
        json.loads(typed(machines, "b", f"project key default --for user:{name} -o json"))
        for name in ("ada", "bob")
    )
    web.ask(f"(ada := {ada['key']!r}), (bob := {bob['key']!r})")

    assert "I am a stand-in" in web.ask("http('GET', (hello := say('Hello', ada)), ada).text")
    link = web.ask("http('POST', '/chat/files?name=a.txt', ada, content=b'120').json()['link']")
    download = f"http('GET', '/chat/files/{link.partition('aip-file:')[2][:64]}', ada).text"
    assert web.ask(download) == "120"
    web.ask("(refund := say('Please refund 1', ada))")
    assert web.ask("hook(2, 'made-up') < 300, hook(9, 'wrong') < 300") == "(True, False)"
    web.ask("platform.send('shop.till/a', {'invoice': 3}, 'pay')")
    web.ask("platform.result(run := platform.submit('books.yaml', {}))")
    assert web.ask("http('GET', '/chat/conversations', bob).status_code") == "200"
    typed(machines, "a", f"project key default --revoke {bob['id']}")
    assert web.ask("http('GET', '/chat/conversations', bob).status_code") == "401"
    until(lambda: web.ask(f"len({STAFF}.approvals())") == "1")

    holder.ask("secret.keep_in_file('LAST', 'last')")
    holder.kill()
    shutil.rmtree(holder.home)
    assert web.ask(download) == "120"  # This request waits for the takeover.
    assert web.holds
    assert web.ask("secret.names(), counter.current() == [*range(20)]") == "(['HOOK', 'LAST'], True)"
    assert web.ask("http('GET', '/chat/conversations', bob).status_code") == "401"
    assert "I am a stand-in" in web.ask("http('GET', hello, ada).text")
    assert web.ask("platform.run(run)['state']") == "succeeded"
    web.ask(f"{STAFF}.decide_approval({STAFF}.approvals()[0]['id'])")
    assert "paid 1" in web.ask("http('GET', refund, ada).text")
    web.ask("platform.send_event('delivered-2')")
    until(lambda: web.ask(f"len({STAFF}.approvals())") == "1")  # The webhook's text is untrusted.
    web.ask(f"{STAFF}.decide_approval({STAFF}.approvals()[0]['id'])")
    until(lambda: sorted(machines.paid) == [1, 2, 3, 4])
    assert UNDONE not in web.log


@pytest.mark.nightly
def test_staff_use_the_console_on_any_machine_and_across_a_takeover(machines, model):
    open_shop(machines, model)
    holder, second, third = (
        machines.start(name, program=WRITER.replace(EMBED, shop.PROGRAM)) for name in "abc"
    )
    second.ask("platform.as_user(7, app='shop').chat.send('Please refund 1', agent='shop.support')")
    link = second.ask("platform.console_link(8, app='shop', role='operator', reads_conversations=True)")
    exchange = f"http('POST', '/console/keys', '', json={{'code': {link.partition('=')[2]!r}}})"
    key = third.ask(f"{exchange}.json()['key']")
    until(lambda: holder.ask(f"len(http('GET', '/approvals', {key!r}).json())") == "1")
    id = holder.ask(f"http('GET', '/approvals', {key!r}).json()[0]['id']")
    reading = f"http('GET', '/inbox/conversation?id={id}', {key!r}).text"
    transcript = f"'/transcripts/' + http('GET', '/transcripts', {key!r}).json()['transcripts'][0]['id']"
    for worker in (holder, second, third):
        assert "Please refund 1" in worker.ask(reading)
        assert "Please refund 1" in worker.ask(f"http('GET', {transcript}, {key!r}).text")
    holder.stop()
    assert "approved" in third.ask(f"http('POST', '/approvals/{id}', {key!r}, json={{'approve': True}}).text")
    until(lambda: machines.paid == [1])
    assert len(json.loads(typed(machines, "b", "audit query --kind conversation.read -o json"))) == 6
    assert (
        second.ask(f"{exchange}.status_code")
        == third.ask(f"http('GET', '/about', {key!r}).status_code")
        == "401"
    )


@pytest.mark.nightly
def test_a_follower_has_workspaces_erasure_and_policies_with_encryption_at_rest(machines, model):
    """C11, C12."""
    analyst = "  analyst: {use: 'aip.models:LLMAgent', config: {model: writer, workspace: true}}\n"
    open_shop(machines, model, analyst)
    (machines.folder / "a").mkdir()
    (machines.folder / "a" / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}\n")
    sealed = {"HOME_KEY": "5f" * 32}
    holder = machines.start("a", program=WRITER, **sealed)
    web = machines.start("b", program=WRITER.replace(EMBED, shop.PROGRAM), **sealed)
    web.ask("secret.keep_in_file('HOOK', 'made-up')")
    assert b"made-up" not in (web.home / "secrets" / "HOOK").read_bytes()
    assert web.ask("hook(2, 'made-up')") == "200"
    for name in "ada", "bob":
        key = json.loads(typed(machines, "b", f"project key default --for user:{name} -o json", **sealed))
        web.ask(f"({name} := {key['key']!r})")
        web.ask(f"({name}_ran := say('Run `echo {name}-42 > a.txt`', {name}, 'shop.analyst'))")
        assert "exit_code" in web.ask(f"http('GET', {name}_ran, {name}).text")
    web.ask("platform.result(platform.submit('books.yaml', {}))")
    erased = machines.aip("b", "erase", "user:bob", "--yes", "-o", "json", **sealed)
    assert [kept["what"] for kept in json.loads(erased.stdout)["kept"]] == [f"their key {key['id']}"]
    (rules := machines.folder / "policy.yaml").write_text("rules: [{capability: pay, then: approval}]\n")
    typed(machines, "b", f"policy reload {rules}", **sealed)
    policy = typed(machines, "a", "policy show -o json", **sealed)

    holder.kill()
    shutil.rmtree(holder.home)
    again = "say('Run `cat a.txt`', ada, 'shop.analyst', conversation=ada_ran.split('/')[3])"
    assert "ada-42" in web.ask(f"http('GET', {again}, ada).text")
    assert web.ask("http('GET', bob_ran, bob).status_code") == "404"
    assert typed(machines, "b", "policy show -o json", **sealed) == policy
    typed(machines, "b", "audit verify", **sealed)
    assert UNDONE not in web.log
    web.kill()
    for words in "keys seal", "keys open":
        assert machines.aip("b", *words.split(), **sealed).returncode != 0


def test_erasing_lines_from_a_follower_keeps_those_that_the_holder_logs_meanwhile(cache, monkeypatch):
    (log := log_path(cache.runs, "r-1")).parent.mkdir(parents=True)
    log.write_text('{"person": "user:ada"}\n{"person": "user:bob"}\n')
    shutil.copytree(cache.root, (holder := Home(cache.root.with_name("holder"))).root)
    with log_path(holder.runs, "r-1").open("a") as newer:
        newer.write('{"text": "meanwhile"}\n')
    monkeypatch.setitem(forwarding.HELD, cache.root.resolve(), lambda: Session(holder, lambda: None))
    assert erase_lines(cache.runs, "r-1", "user:ada") == 1
    assert log_path(holder.runs, "r-1").read_text() == '{"person": "user:bob"}\n{"text": "meanwhile"}\n'


@pytest.mark.nightly
def test_a_mirror_undoes_changes_by_hand_and_is_not_used_while_it_is_stale(machines):
    """C12."""
    holder, follower = machines.start("a", program=WRITER), machines.start("b", program=WRITER)
    holder.ask("secret.keep_in_file('ONE', 'one')")
    follower.ask("count(1)")
    stored = (file := follower.home / "secrets" / "ONE").read_bytes()
    file.write_text("two")
    until(lambda: file.read_bytes() == stored)
    assert f"secrets/ONE {UNDONE}" in follower.log

    # The platform may run on Ray, and then needs the code of a plan that a follower has packed.
    other = machines.code("other") / "plan.yaml"
    digest = follower.ask(f"platform._spec_of(__import__('pathlib').Path({str(other)!r}), {{}}).bundle")
    assert (holder.home / "code" / digest / "edition.py").read_text() == "NAME = 'other'"

    for frozen in follower, holder:
        frozen.signal(signal.SIGSTOP)
        until(lambda: find(Home(follower.home)) is None)
        frozen.signal(signal.SIGCONT)
        until(lambda: find(Home(follower.home)) is not None)
    assert follower.ask("call('add')") == "1"

    # A change whose lock has ended with its holder is refused, since it could undo a later one.
    follower.ask("(change := counter.changed()).__enter__().append('stale')")
    holder.stop()
    until(lambda: follower.holds)
    follower.ask("(counting := threading.Thread(target=count, args=[1])).start(), counting.join()")
    assert "before it confirmed a change" in follower.ask("change.__exit__(None, None, None)")
    assert follower.ask("counter.current()") == "[0, 1]"


@pytest.fixture
def cache(tmp_path):
    """A data directory that is tied to a database, which nobody holds."""
    (home := Home(tmp_path / "cache")).platform.mkdir(parents=True)
    (home.root / DATABASE_RECORD).touch()
    return home


def test_a_write_without_a_holder_is_refused(cache):
    with pytest.raises(PlatformUnavailable, match="nothing was changed"):
        secret.keep_in_file("ONE", "one", cache)
    assert secret.names(cache) == []


@pytest.mark.parametrize(
    "path",
    [
        "platform/issuer.pem",
        "platform/effects.key",
        "platform/token",
        "platform/workers/a.key",
        "cache/a",
        "aip.yaml",
    ],
)
def test_exactly_the_stored_paths_are_forwarded(cache, path):
    assert DATABASE_RECORD == settings.DATABASE_RECORD
    is_stored = treatment_of(path, with_keys=True) is not Treatment.LOCAL
    assert forwarding_root(cache.root / path) == (cache.root if is_stored else None)


@pytest.mark.parametrize(
    ("plan", "fault"),
    [
        (PLAN.replace('"till:Till"', '"till:Till", data: books'), "`data: books` would be lost"),
        (f"{PLAN}env_file: .env\n", "env_file is a file of one machine"),
    ],
    ids=["data", "env_file"],
)
def test_a_plan_that_needs_a_lasting_disk_is_refused(cache, tmp_path, plan, fault):
    (code := tmp_path / "code").mkdir()
    (code / "till.py").write_text(TILL.replace("from edition import NAME", ""))
    with pytest.raises(PlanInvalid, match=fault):
        prepare(cache, plan.encode(), "plan.yaml", code, {})
