"""A call of each declared operation, with the work that it needs, and the check that every host runs on it."""

import itertools
import time
from annotationlib import ForwardRef
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path

import msgspec
import pytest
from address_kit import until
from fastapi.testclient import TestClient

from aip.client import Place, RemotePlatform
from aip.client.api import Operations
from aip.client.api.caller import NotAllowed
from aip.client.api.operation import operations_of
from aip.errors import AIPError, NotFound, UsageError
from aip.gateway.app import application
from aip.governance.projects import DEFAULT, Project, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.public_api import RESULTS

OPERATIONS = operations_of(Operations)
TYPES = {name: kind for module in RESULTS for name, kind in vars(import_module(module)).items()}
AGENTS = """
from pathlib import Path

import aip


def wire(order: str) -> str:
    raise ConnectionError("the bank has hung up")


class Till(aip.Agent):
    @aip.capability
    async def echo(self, text: str) -> str:
        return text

    @aip.capability(durable=True)
    async def fail(self, order: str) -> str:
        raise aip.errors.InvalidPayload("no such order")

    @aip.capability(approval=aip.Approval("role:operator", exclude_requester=False))
    async def refund(self, order: str) -> str:
        return "refunded"

    @aip.capability(durable=True)
    async def pay(self, order: str, ctx: aip.Context) -> str:
        return await ctx.effect("wire", wire, order)

    @aip.capability(effect=True, once_per="order")
    def collect(self, order: str) -> str:
        return "collected"

    @aip.capability(durable=True)
    async def look(self, order: str, ctx: aip.Context) -> str:
        return await ctx.question(await ctx.step("name", str, order), str)

    @aip.capability(durable=True)
    async def choose(self, order: str, ctx: aip.Context) -> str:
        return await ctx.question("Which colour?", str, name="colour")
"""
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: ops}
agents:
  till: {use: "ops_agents:Till"}
"""
GATE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: ops-gate}
tasks:
  gate: {gate: {question: "Go on?", approvers: ["role:operator"], exclude_requester: false}}
"""


def write_service(folder: Path) -> Path:
    folder.mkdir()
    (folder / "ops_agents.py").write_text(AGENTS)
    (folder / "gate.yaml").write_text(GATE)
    (folder / "plan.yaml").write_text(SERVICE)
    return folder / "plan.yaml"


class Shop(ExitStack):
    """The service on one platform, with a gateway before it. `owner` prepares the work on which an operation acts."""

    def __init__(self, owner, plan: Path) -> None:
        super().__init__()
        self.owner, self._plan, self._numbers = owner, plan, itertools.count()
        self._web = self.enter_context(TestClient(application(owner.home), "http://localhost"))
        with ProjectStore(owner.home).changed(lambda changes: None) as page:
            page.put(Project("ops-rival"))
        self.admin, self.rival = self.remote(Role.ADMIN), self.remote(Role.ADMIN, "ops-rival")
        self.elsewhere = self.remote(Role.ADMIN, scopes=("mcp",))
        self.below = {
            "viewer": self.remote(Role.USER),
            "operator": self.remote(Role.VIEWER),
            "admin": self.remote(Role.OPERATOR),
        }

    def remote(self, role, project=DEFAULT, **more):
        record, key = mint(project, role, "user:olga", time.time(), **more)
        with ProjectStore(self.owner.home).changed(lambda changes: None) as page:
            page.add_key(record)
        return RemotePlatform(Place("http://localhost", key), transport=self._web._transport)

    def new(self) -> str:
        return f"ops{next(self._numbers)}"

    def message(self, capability: str, state: str) -> str:
        order = self.new()
        id = self.owner.send(f"ops.till/{order}", order, capability)
        until(lambda: self.owner.message(id)["state"] == state)
        return id

    def approval(self) -> str:
        return self.owner.approvals(id=self.message("refund", "held"))[0]["id"]

    def doubt(self) -> str:
        id = self.owner.retry_message(self.message("pay", "failed"))["message"]
        return until(lambda: self.owner.approvals(kinds=["doubt"], id=id))[0]["id"]

    def agent(self) -> str:
        self.owner.call(f"ops.till/{(key := self.new())}", "echo", {"text": "hi"})
        return next(view["address"] for view in self.owner.agents() if view["address"].endswith(f":{key}"))

    def run(self, *acts: str) -> str:
        run = self.owner.submit(self._plan.with_name("gate.yaml"), {})
        self.callback(self._cancel, run)
        until(lambda: self.owner.run(run)["gates"])
        for act in acts:
            self.owner.decide(run, "gate", False) if act == "deny" else getattr(self.owner, act)(run)
        if "deny" in acts:
            until(lambda: self.owner.run(run)["state"] == "failed")
        return run

    def _cancel(self, run: str) -> None:
        with suppress(UsageError):
            self.owner.cancel(run)

    def queue(self) -> str:
        self.owner.send(queue := f"queue/{self.new()}", {"order": 1})
        return queue

    def lease(self) -> tuple[str, str]:
        (taken,) = self.owner.take_messages(self.queue())
        return taken["message"], taken["lease"]

    def topic(self) -> str:
        self.owner.subscribe(topic := f"topic/{self.new()}", "queue/ops")
        return topic

    def key(self) -> tuple[str, str]:
        self.owner.call("ops.till/any", "collect", {"order": (order := self.new())})
        return "till.collect", order

    def order(self) -> str:
        self.owner.kill(target := f"tenant:{self.new()}", "a test", level="pause")
        self.callback(self._lift, target)
        return target

    def _lift(self, target: str) -> None:
        with suppress(AIPError):
            self.owner.lift(target)

    def transcript(self) -> str:
        id = self.message("fail", "failed")
        return until(lambda: self.owner.transcripts(message=id)["transcripts"])[0]["id"]


def case(expected, *args, **named):
    """`expected` is the error of the call, or else a test of its result."""
    return expected, args, named


def has(key, value):
    return lambda result: result[key] == value


def lists(key, value, under=""):
    return lambda rows: value in [row[key] for row in (rows[under] if under else rows)]


def lists_message(id):
    return lambda failures: any(id in failure["messages"] for failure in failures)


def is_retried(shop, id):
    return lambda done: done["retried"] >= 1 and "retried_as" in shop.owner.message(id)


def state_of(shop, run, state):
    return lambda _: until(lambda: shop.owner.run(run)["state"] == state)


# Work that takes long to make, such as a council or a restore, has tests of its own. Here its operation must refuse.
CASES = {
    "status": lambda shop: case(lambda status: status["runs"]["serving"] >= 1),
    "types": lambda shop: case(lambda rows: any("ops.till" in str(row) for row in rows), schemas=True),
    "agents": lambda shop: case(lists("address", shop.agent())),
    "agent": lambda shop: case(has("address", address := shop.agent()), address),
    "card": lambda shop: case(lambda card: "proof" in card, shop.agent()),
    "_reputation": lambda shop: case(NotFound, "nobody"),
    "find_agents": lambda shop: case(lambda rows: len(rows) == 1, "", "collect", 1),
    "outside_card": lambda shop: case(NotFound, "did:web:example.com"),
    "heartbeat": lambda shop: case(NotFound, "did:web:example.com"),
    "withdraw": lambda shop: case(NotFound, "did:web:example.com"),
    "business_key": lambda shop: case(has("state", "done"), *shop.key()),
    "release_business_key": lambda shop: case(has("state", "done"), *shop.key(), comment="a test"),
    "retire_business_key": lambda shop: case(NotFound, "till.unknown"),
    "councils": lambda shop: case(lambda rows: isinstance(rows, list)),
    "council": lambda shop: case(NotFound, "unknown"),
    "council_vote": lambda shop: case(NotFound, "unknown", 1, True),
    "council_decision": lambda shop: case(NotFound, "unknown", 1),
    "statement": lambda shop: case(has("account", "project:default"), "default"),
    "_kill": lambda shop: case(lambda report: report["level"] == "drain", shop.order(), "a test", "drain"),
    "_lift": lambda shop: case(has("target", target := shop.order()), target),
    "orders": lambda shop: case(lists("target", shop.order())),
    "kill_status": lambda shop: case(lists("target", shop.order(), under="orders")),
    "reset_of": lambda shop: case(has("reason", "it is over"), shop.order(), "it is over"),
    "send": lambda shop: case(lambda id: shop.owner.wait(id) == "hi", "ops.till/a", {"text": "hi"}, "echo"),
    "send_event": lambda shop: case(
        lambda id: shop.owner.message(id)["arguments"] == {"data": 7}, shop.new(), 7
    ),
    "messages": lambda shop: case(lists("message", shop.message("echo", "done")), "done", agent="ops.till"),
    "message": lambda shop: case(has("state", "done"), shop.message("echo", "done")),
    "_outcome": lambda shop: case(has("state", "done"), shop.message("echo", "done")),
    "cancel_message": lambda shop: case(has("state", "cancelled"), shop.message("refund", "held")),
    "retry_message": lambda shop: case(has("capability", "fail"), shop.message("fail", "failed")),
    "redo_messages": lambda shop: case(
        lists("asked_again", ["name"], under="items"), "name", [shop.message("look", "asking")]
    ),
    "redo_task": lambda shop: case(UsageError, shop.run("deny"), "gate", "name"),
    "failed_messages": lambda shop: case(lists_message(shop.message("fail", "failed")), agent="ops"),
    "retry_messages": lambda shop: case(is_retried(shop, shop.message("fail", "failed")), agent="ops.till"),
    "dismiss_messages": lambda shop: case(lambda count: count == 1, shop.message("fail", "failed")),
    "answer_message": lambda shop: case(
        lambda view: shop.owner.wait(view["message"]) == "red",
        shop.message("choose", "asking"),
        {"colour": "red"},
    ),
    "take_messages": lambda shop: case(lists("content", {"order": 1}), shop.queue(), 2, 30.0),
    "settle_message": lambda shop: case(has("state", "done"), *shop.lease()),
    "_subscribe": lambda shop: case(has("to", "queue/ops"), f"topic/{shop.new()}", "queue/ops"),
    "unsubscribe": lambda shop: case(
        lambda _: not shop.owner.subscriptions(topic), topic := shop.topic(), "queue/ops"
    ),
    "subscriptions": lambda shop: case(lists("to", "queue/ops"), shop.topic()),
    "runs": lambda shop: case(lists("run", shop.run()), waits=True),
    "run": lambda shop: case(has("plan", "ops-gate"), shop.run()),
    "files": lambda shop: case(lambda files: files == {}, shop.run()),
    "task": lambda shop: case(has("task", "gate"), shop.run(), "gate"),
    "items": lambda shop: case(UsageError, shop.run(), "gate"),
    "cancel": lambda shop: case(state_of(shop, run := shop.run(), "cancelled"), run, "a test"),
    "pause": lambda shop: case(state_of(shop, run := shop.run(), "paused"), run),
    "resume": lambda shop: case(state_of(shop, run := shop.run("pause"), "held"), run),
    "decide": lambda shop: case(state_of(shop, run := shop.run(), "succeeded"), run, "gate", True),
    "retry_effects": lambda shop: case(has("total", 0), shop.run("deny"), "gate"),
    "retry": lambda shop: case(state_of(shop, run := shop.run("deny"), "held"), run, "gate", all=True),
    "rehearsal_cases": lambda shop: case(UsageError, shop.run()),
    "transcripts": lambda shop: case(lists("id", shop.transcript(), under="transcripts"), state="failed"),
    "transcript": lambda shop: case(has("id", id := shop.transcript()), id, whole=True),
    "clear_label": lambda shop: case(NotFound, "unknown", "pii", reason="checked"),
    "forget_service": lambda shop: case(NotFound, "unknown", dry_run=True),
    "schedules": lambda shop: case(lambda rows: isinstance(rows, list)),
    "approvals": lambda shop: case(lists("id", shop.approval()), all=True, kinds=["approval", "doubt"]),
    "decide_approval": lambda shop: case(has("decision", "denied"), shop.approval(), False),
    "resolve_effect": lambda shop: case(has("happened", True), shop.doubt(), True, "paid"),
    "_end_stranded": lambda shop: case(NotFound, "c-unknown", "dismiss"),
    "inbox": lambda shop: case(lists("id", id := shop.message("fail", "failed")), [id], kinds=["failed"]),
    "decide_inbox": lambda shop: case(lists("done", True, under="items"), "deny", [shop.approval()]),
    "decide_restored": lambda shop: case(has("ended", []), "release", all=True),
}


def check(shop: Shop, name: str, perform, *, with_strangers: bool = False) -> None:
    """Call an operation by `perform`. Those who may not call it come first, so they must have changed nothing."""
    (expected, args, named), declared = CASES[name](shop), OPERATIONS[name]
    if with_strangers:
        below = (
            [] if declared.right.role == "viewer" and "user" in declared.right.also else [declared.right.role]
        )
        for stranger in shop.elsewhere, *map(shop.below.get, below):
            with pytest.raises(NotAllowed):
                getattr(stranger, name)(*args, **named)
        with suppress(AIPError):
            seen = str(getattr(shop.rival, name)(*args, **named))
            assert name == "_subscribe" or "ops" not in seen.replace("ops-rival", ""), seen
    if isinstance(expected, type):
        with pytest.raises(expected):
            perform(name, *args, **named)
        return
    result = perform(name, *args, **named)
    assert expected(result), result
    kind = ForwardRef(declared.body.__annotations__["return"]).evaluate(globals=TYPES)
    msgspec.convert(result, kind)  # The OpenAPI document promises this type.
