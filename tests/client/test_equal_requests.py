"""An approver sees that an equal request is waiting, or was approved meanwhile."""

import json
import threading
import time
from http.server import HTTPServer
from itertools import combinations_with_replacement

import pytest
from click.testing import CliRunner
from test_stranded_work import Receiver

import aip
from aip import secret
from aip.actors.kill.waiting_work import _of_row
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.client import approvals
from aip.runtime.guard.waiting import Reader, WaitQuery, row_of
from aip.runtime.state.open_doubts import MENTIONED_MAX, groups_of, with_equal_requests
from aip.storage.settings import Home
from aip.testing import ScriptedModel, application, tool_call

STAFF = aip.Approval("role:approver")
TILL = """
import aip

class Till(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def refund(self, invoice: int) -> str:
        return "paid"
"""


class Till(aip.Agent):
    @aip.capability(effect=True, approval=STAFF)
    def refund(self, invoice: int) -> str:
        return "paid"

    @aip.capability(effect=True, approval=STAFF)
    def credit(self, invoice: int) -> str:
        return "paid"

    @aip.capability(durable=True)
    async def wire(self, invoice: int, ctx: aip.Context) -> str:
        return await ctx.effect("transfer", transfer, invoice)


def transfer(invoice: int) -> str:
    return "paid"


class Desk(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=STAFF)
    def refund(self, invoice: int) -> str:
        """Refund an invoice."""
        return "paid"

    @aip.capability(effect=True, approval=aip.Approval("role:user"))
    def donate(self, invoice: int) -> str:
        """Pay what the customer has confirmed."""
        return "paid"


PLAN = {
    "apiVersion": "aip/v3",
    "metadata": {"name": "help"},
    "untrusted": "allow",
    "models": {"writer": {"base_url": "http://127.0.0.1:9/v1", "model": "never-called"}},
    "agents": {"desk": Desk, "till": Till, "other": Till},
}


def until(condition):
    deadline = time.monotonic() + 120
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return value


def new_request(platform, start) -> str:
    """Start work, and return the id of its request for approval."""
    before = {row["id"] for row in platform.approvals(all=True)}
    start()
    return until(lambda: {row["id"] for row in platform.approvals(all=True)} - before).pop()


def sent(platform, invoice=1, agent="till/a", capability="refund") -> str:
    return new_request(platform, lambda: platform.send(f"help.{agent}", {"invoice": invoice}, capability))


def row(platform, id):
    (found,) = platform.approvals(all=True, id=id)
    return found


def staff_of(platform):
    return platform.as_user(8, app="help", role="approver")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The code of a service and of a batch, which both have a till."""
    folder = tmp_path_factory.mktemp("tills")
    (folder / "equal_till.py").write_text(TILL)
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "agents": {"till": {"use": "equal_till:Till"}}}
    tasks = {"pay": {"agent": "till", "capability": "refund", "with": {"invoice": 1}}}
    (folder / "help.yaml").write_text(json.dumps(plan | {"metadata": {"name": "help"}}))
    (folder / "batch.yaml").write_text(json.dumps(plan | {"metadata": {"name": "batch"}, "tasks": tasks}))
    return folder


@pytest.fixture
def platform(folder):
    with application(plan=folder / "help.yaml") as app:
        yield app.platform


@pytest.mark.parametrize(
    "ways", [*combinations_with_replacement(("message", "call", "task"), 2)], ids="-".join
)
def test_each_of_two_equal_requests_names_the_other(platform, folder, ways):
    def call():
        with pytest.raises(aip.errors.ApprovalNeeded):
            platform.call("help.till/a", "refund", {"invoice": 1})

    starts = {
        "message": lambda: platform.send("help.till/a", {"invoice": 1}, "refund"),
        "call": call,
        "task": lambda: platform.submit(folder / "batch.yaml", {}),
    }
    first = new_request(platform, starts[ways[0]])
    assert row(platform, first)["equal_requests"] == []
    second = new_request(platform, starts[ways[1]])
    for id, other in (first, second), (second, first):
        assert (shown := row(platform, id))["equal_requests"] == [other]
        assert f"{other} is waiting too" in shown["question"]
        assert _of_row(shown).facts["equal_requests"] == [other]
    page = approvals.waiting(platform, Reader("user:ada"), WaitQuery(all=True, limit=1))
    assert (len(page["rows"][0]["equal_requests"]), bool(page["next"])) == (1, True)
    for words in ("approve", "--all"), ("approve", "--all", "-o", "json"), ("approve", second):
        done = CliRunner().invoke(command_line, words, obj=Session(home=platform.home))
        assert "An equal request exists" in done.output


def test_another_agent_key_capability_or_argument_is_no_equal_request():
    with application(ScriptedModel("writer"), plan=PLAN) as app:
        for other in {}, {"invoice": 2}, {"agent": "till/b"}, {"agent": "other/a"}, {"capability": "credit"}:
            sent(app.platform, **other)
        assert [found["equal_requests"] for found in staff_of(app.platform).approvals()] == [[]] * 5


@pytest.mark.parametrize("is_approved", [True, False])
def test_an_approval_warns_only_the_requests_that_have_waited_with_it(is_approved, tmp_path):
    with aip.embed(PLAN, home=tmp_path) as platform:
        first, second = sent(platform), sent(platform)
        staff_of(platform).decide_approval(first, is_approved)
        later = sent(platform)
        assert row(platform, later)["equal_requests"] == [second]
        assert row(platform, second)["equal_requests"] == [first] * is_approved + [later]
        assert (f"{first} HAS BEEN APPROVED" in row(platform, second)["question"]) == is_approved
    with aip.embed(PLAN, home=tmp_path) as platform:
        assert row(platform, later)["equal_requests"] == [second]


def test_equal_effects_under_a_rule_are_equal_requests(tmp_path):
    rule = {"name": "big", "capability": "transfer", "when": "effect.args.invoice > 0", "then": "approval"}
    rules = {"runtime_tools": ["transfer"], "rules": [rule | {"approvers": ["role:approver"]}]}
    (policy := tmp_path / "rules.yaml").write_text(json.dumps(rules))
    with application(ScriptedModel("writer"), plan=PLAN, policy=policy) as app:
        first, second, *others = (
            sent(app.platform, invoice, agent, "wire")
            for invoice, agent in ((1, "till/a"), (1, "till/a"), (2, "till/a"), (1, "till/b"))
        )
        named = [row(app.platform, id)["equal_requests"] for id in (first, second, *others)]
        assert named == [[second], [first], [], []]


@pytest.mark.parametrize("tool", ["refund", "donate"])
def test_only_staff_learn_of_an_equal_request_in_another_conversation(tool):
    with application(ScriptedModel("writer", *[tool_call(tool, invoice=1)] * 2), plan=PLAN) as app:
        platform = app.platform
        ada, bob = (platform.as_user(person, app="help") for person in (1, 2))
        first = new_request(platform, lambda: ada.chat.send("Please", agent="help.desk"))
        second = new_request(platform, lambda: bob.chat.send("Please", agent="help.desk"))
        assert row(platform, second)["equal_requests"] == [first]
        if tool == "refund":
            assert [found["equal_requests"] for found in staff_of(platform).approvals()] == [
                [second],
                [first],
            ]
        seen = json.dumps(bob.approvals(all=True))
        assert (second in seen, first in seen, "An equal request" in seen) == (True, False, False)


def test_a_notification_names_the_equal_request(tmp_path):
    (home := Home(tmp_path)).make()
    secret.keep_in_file("HOOK", "a shared secret of twenty-four bytes", home)
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.heard = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        hook = {"url": f"http://127.0.0.1:{server.server_port}/", "secret": "secret:HOOK"}
        receivers = {"staff": {"webhook": hook, "events": ["approval"]}}
        (tmp_path / "aip.yaml").write_text(json.dumps({"notify": {"receivers": receivers}}))
        with aip.embed(PLAN, home=tmp_path) as platform:
            first, second = sent(platform), sent(platform)
            (told,) = until(
                lambda: [event["data"] for event in server.heard if event["data"]["id"] == second]
            )
        server.shutdown()
    assert told["equal_requests"] == [first]


def test_a_row_names_a_few_of_many_equal_requests_and_none_of_another_project():
    known = {"request_digest": "call/key", "since_s": 1.0}
    rows = [row_of(f"m-{number}/a", "approval", known) for number in range(10_000)]
    listed = [("", group, found["id"], None) for found in rows for group in groups_of("call/key")]
    *own, foreign = with_equal_requests([*rows, {**rows[0], "project": "acme"}], listed, [])
    assert {len(found["equal_requests"]) for found in own} == {MENTIONED_MAX}
    assert foreign["equal_requests"] == []
