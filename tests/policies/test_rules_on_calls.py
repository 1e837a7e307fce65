"""Rules on arguments and untrusted text hold for calls, tells, streams, tools and effects (G3, G4)."""

from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, Field

import aip
from aip.actors.guard import rule_conditions
from aip.agent import turn_of
from aip.errors import ApprovalNeeded, Denied, InvalidPayload
from aip.governance.policy import rollout
from aip.governance.policy.decision import Decision
from aip.governance.policy.rules import Rule
from aip.memory import Memory
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.guard.credential import Claims
from aip.runtime.guard.sessions import served_session
from aip.testing import ScriptedModel, configured, platform, tool_call
from aip.testing.local_platform import CREDENTIALS

RULES = """
rules:
  - {name: huge, capability: [refund, count, shop.pay, tickets], when: args.usd > 5000, then: deny}
  - {name: large, capability: [refund, tickets], when: args.usd > 500, then: approval}
  - {name: nested, capability: book, when: args.order.usd > 500, then: deny}
  - {name: forced, capability: tools.git.push*, when: has(args.force) && args.force == true, then: deny}
  - {name: staff, capability: close, unless: "'manager' in person.roles", then: deny}
  - {name: inside, capability: mail, when: args.to.endsWith('@example.com'), then: allow}
untrusted:
  sources: [inbox]
  reads: [tools.git.log, tools.git.push_all]
  trusted: [tools.git.push_all]
"""
ADA, BOB = {"conversation": "ada"}, {"conversation": "bob"}
DONE: list[Any] = []


class Order(BaseModel):
    usd: Decimal = Field(alias="price", exclude=True)


class Shop(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    async def refund(self, usd: int = 9_000) -> int:
        DONE.append(usd)
        return usd

    @aip.capability
    async def count(self, usd: int) -> AsyncIterator[int]:
        yield usd

    @aip.capability
    async def book(self, order: Order) -> None:
        DONE.append(order.usd)

    @aip.capability
    async def pay(self, eur: int) -> None:
        DONE.append(eur)

    @aip.capability
    async def close(self) -> None:
        DONE.append("closed")

    @aip.capability
    async def inbox(self) -> str:
        return "a stranger's text"

    @aip.capability(effect=True)
    async def mail(self, to: str) -> None:
        DONE.append(to)

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def delete(self) -> None:
        DONE.append("deleted")


class Clerk(aip.Agent):
    @aip.capability
    async def do(self, ctx: aip.Context, how: str, to: str = "", what: str = "", given: Any = None) -> Any:
        match how:
            case "call":
                return await ctx.call(to, what, given or {})
            case "tell":
                return await ctx.tell(to, what, given)
            case "connector":
                return await ctx.effect("tickets", given)
            case "function":
                return await turn_of(ctx).call_own(
                    what, given, "", lambda: ctx.effect(what, DONE.append, given)
                )
        return await ctx.effect("append", DONE.append, given)


class Server(aip.Agent):
    open_ended = True

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: aip.Context) -> str:
        return capability


@pytest.fixture
def shop(tmp_path):
    DONE.clear()

    def start(*more, rules=RULES, **options):
        (tmp_path / "rules.yaml").write_text(rules)
        options = {"policy": tmp_path, "untrusted": "allow", "effects": {"tickets": DONE.append}} | options
        return platform(Shop, Clerk, configured(Server, "tools.git"), *more, **options)

    return start


@pytest.mark.parametrize(
    ("capability", "given", "rule"),
    [
        ("refund", {"usd": 6_000}, "huge"),
        ("refund", {"usd": "6_000"}, "huge"),
        ("refund", {"usd": b"6000"}, "huge"),
        ("refund", {}, "huge"),
        ("book", {"order": {"price": "500.01"}}, "nested"),
        ("pay", {"eur": 1}, "huge cannot be evaluated"),
        ("close", {}, "staff"),
    ],
)
async def test_a_rule_judges_the_arguments_that_the_method_would_get(shop, capability, given, rule):
    async with shop(cells=2) as p:
        with pytest.raises(Denied, match=rule):
            await p.call_with("shop/a", capability, given)
    assert not DONE
    (entry,) = (detail for kind, _, detail in p.audit.entries if kind == "message.refused")
    assert rule.split()[0] in entry["input"]["conditions"]


async def test_invalid_arguments_get_the_recipients_error(shop):
    async with shop() as p:
        with pytest.raises(InvalidPayload):
            await p.call("shop/a", "refund", usd="much")


@pytest.mark.parametrize("how", ["call", "tell", "connector", "function"])
async def test_a_rule_allows_asks_once_and_denies(shop, how):
    async with shop(approver=lambda asked: True) as p:

        async def refund(usd):
            given = {"how": how, "to": "shop/a", "what": "refund", "given": {"usd": usd}}
            await p.call_with("clerk/a", "do", given, fields={"conversation": str(usd)})

        await refund(5)
        await refund(600)
        with pytest.raises(Denied, match=r"rules\.yaml:3"):
            await refund(6_000)
        await p.call("shop/a", "count", usd=0)
    assert (len(DONE), len(p.approvals)) == (2, 1)


async def test_streams_and_tells_are_judged_by_their_recipient(shop):
    async with shop() as p:
        await p.call("clerk/a", "do", how="tell", to="shop/a", what="refund", given={"usd": "6000"})
        with pytest.raises(Denied):
            await anext(p.stream("shop/a", "count", usd=6_000))
    assert not DONE


@pytest.mark.parametrize("base", ["laptop", "strict"])
async def test_an_approval_of_a_models_tool_covers_one_call(shop, base):
    calls = [tool_call("refund", usd=usd) for usd in (6_000, "600", "600")]
    model, decisions = ScriptedModel("writer", *calls, "done"), iter([True, False])
    grants = """settings:
      members: {types: {shop: [staff]}}
      roles: {staff: [{kinds: ["*"], types: [models.writer, own], capabilities: ["*"]}]}
      effects: [{connectors: [own], actions: ["*"], types: [shop]}]"""
    async with shop(model, rules=f"base: {base}{RULES}{grants}", approver=lambda _: next(decisions)) as p:
        await p.call("shop/a", "ask", prompt="Refund")
    assert DONE == [600]
    assert [one.arguments for one in p.approvals] == [{"usd": 600}] * 2
    assert "rules.huge" in model.requests[1]["messages"][-1]["content"]


@pytest.mark.parametrize(
    "given", [{"force": True}, {"force": "true"}, {"force": 1}, {"Force": True}, {"json": '{"force": true}'}]
)
async def test_arguments_that_a_server_might_convert_are_denied(shop, given):
    async with shop() as p:
        assert await p.call("tools.git/a", "pushAll", force=False)
        with pytest.raises(Denied, match="forced"):
            await p.call_with("tools.git/a", "push-all", given)


@pytest.mark.parametrize("calls", [10, 100])
async def test_only_calls_that_a_rule_names_are_evaluated_and_they_share_decisions(shop, monkeypatch, calls):
    evaluated, decided, evaluate = [], [], rule_conditions.verdict_of
    monkeypatch.setattr(rule_conditions, "verdict_of", lambda *given: evaluated.append(1) or evaluate(*given))
    async with shop() as p:
        decide = p.policy.decide
        monkeypatch.setattr(p.policy, "decide", lambda *given: decided.append(1) or decide(*given))
        for number in range(calls):
            await p.call("shop/a", "mail", to=str(number))
        assert not evaluated + decided
        for number in range(calls):
            await p.call("shop/a", "refund", usd=number)
    assert (len(evaluated), len(decided)) == (2 * calls, 1)  # Two rules name it.


async def test_rego_beside_the_rules_reads_their_results(shop, tmp_path):
    (tmp_path / "mine.rego").write_text(
        'package aip.rules\ndenials contains {"rule": "mine", "text": "no"} if input.conditions.odd == true'
    )
    async with shop(rules="rules: [{name: odd, capability: pay, when: args.eur % 2 == 1, then: rego}]") as p:
        await p.call("shop/a", "pay", eur=2)
        with pytest.raises(Denied, match="mine"):
            await p.call("shop/a", "pay", eur=3)


# Untrusted text

WRITES = [
    {"how": "call", "to": "shop/b", "what": "mail", "given": {"to": "x@example.org"}},
    {"how": "call", "to": "tools.git/a", "what": "commit"},
    {"how": "connector", "given": {"usd": 1}},
    {"how": "function", "what": "post", "given": {}},
    {"how": "own"},
]


@pytest.mark.parametrize("write", WRITES)
async def test_a_write_needs_an_approval_in_the_conversation_that_read_outside_text(shop, write):
    async with shop() as p:
        for _ in range(2):
            await p.call("clerk/a", "do", how="call", to="tools.git/a", what="log", fields=ADA)
        await p.call("clerk/a", "do", **write, fields=BOB)
        with pytest.raises(ApprovalNeeded):
            await p.call("clerk/a", "do", **write, fields=ADA)
        p.approver = lambda asked: True
        await p.call("clerk/a", "do", **write, fields=ADA)
    assert len(p.approvals) == 1


@pytest.mark.parametrize("write", WRITES)
async def test_outside_of_runs_the_label_stays_with_the_agent_that_was_called(shop, write):
    async with shop() as p:
        await p.call("clerk/a", "do", how="call", to="shop/a", what="inbox", fields={"run": ""})
        with pytest.raises(ApprovalNeeded):
            await p.call("clerk/a", "do", **write, fields={"run": ""})
        await p.call("clerk/a", "do", how="tell", to="clerk/c", what="do", given=write, fields={"run": ""})
        await p.call("clerk/c", "aip.describe")
        assert not DONE
        await p.call("clerk/b", "do", **write, fields={"run": ""})


async def test_a_rule_allows_arguments_and_one_approval_meets_the_capabilitys_own(shop):
    calls = tool_call("inbox"), tool_call("mail", to="ada@example.com"), tool_call("delete")
    async with shop(ScriptedModel("writer", *calls, "done"), approver=lambda asked: True) as p:
        await p.call("shop/a", "ask", prompt="Work")
    assert DONE == ["ada@example.com", "deleted"]
    assert [one.capability for one in p.approvals] == ["delete"]


@pytest.mark.parametrize(("turns_max", "approvals"), [(0, 0), (5, 1)])
async def test_a_shared_agent_passes_the_label_on_only_with_its_history(shop, turns_max, approvals):
    model = ScriptedModel("writer", tool_call("inbox"), "read", tool_call("mail", to="x"), "sent")
    helper = configured(Shop, "helper", memory={"turns_max": turns_max})
    async with shop(model, helper, approver=lambda asked: True) as p:
        await p.call("helper/a", "ask", prompt="Read", fields=ADA)
        await p.call("helper/a", "ask", prompt="Send", fields=BOB)
    assert len(p.approvals) == approvals


async def test_the_label_returns_with_a_memory(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("AIP_HOME", str(tmp_path / ".home"))
    async with shop(Memory) as p:
        await p.call("shop/a", "inbox", fields=ADA)
        await p.call("memory/m", "remember", text="lamps are on sale", fields=ADA)
        await p.call("memory/m", "recall", query="lamps", fields=BOB)
        with pytest.raises(ApprovalNeeded):
            await p.call("shop/a", "mail", to="x", fields=BOB)


async def test_the_label_returns_with_a_recorded_step(shop):
    async with shop(ScriptedModel("writer", tool_call("inbox"), tool_call("mail", to="x"))) as p:
        for conversation in (ADA, BOB):
            with pytest.raises(ApprovalNeeded):
                await p.call("shop/a", "ask", prompt="Work", fields={**conversation, "idempotency_key": "k"})


@pytest.mark.parametrize(("setting", "error"), [("approval", ApprovalNeeded), ("deny", Denied)])
@pytest.mark.parametrize("write", WRITES[::2])
async def test_the_default_policy_holds_writes_back_only_for_a_plan_that_asks(shop, setting, error, write):
    async with shop(policy=rollout.shipped()) as p:
        p.is_service = False  # As in a run, all calls share one session.
        await p.call("tools.git/a", "log")
        await p.call("clerk/a", "do", **write)
        fields = {"labels": (("aip.untrusted", setting),)}
        await p.call("tools.git/a", "log", fields=fields)
        with pytest.raises(error) as raised:
            await p.call("clerk/a", "do", **write, fields=fields)
    assert isinstance(raised.value, ApprovalNeeded) is (setting == "approval")


async def test_a_central_server_gets_the_results_of_conditions(shop):
    inputs = []

    async def central(input):
        inputs.append(input)
        return Decision(True)

    async with shop() as p:
        p.policy.ask_also(central)
        await p.call("clerk/a", "do", how="connector", given={"usd": 5})
    assert [(one.conditions, one.writes) for one in inputs] == [({"huge": False, "large": False}, True)]


def test_a_service_keeps_persons_apart_and_a_chat_outlasts_its_run():
    def session(person, key, run="r-1"):
        credential = CREDENTIALS.issue(Claims(person, ()))
        call = Envelope(
            "m", Kind.CALL, "client/gateway", f"desk.shop/{key}", "ask", b"", credential=credential
        )
        return served_session(call, run)

    chat = conversation_key("user:ada", "1")
    assert session("user:ada", "any") != session("user:bob", "any")
    assert session("user:ada", "team") == session("user:bob", "team")
    assert session("user:ada", chat) == session("user:ada", chat, "r-2")
    assert session("user:ada", chat) != session("user:ada", conversation_key("user:ada", "2"))


@pytest.mark.parametrize(
    "condition",
    [
        "person.id == 'user:Ada.Lane@example.test'",
        "person.id in ['user:Eve@example.test', 'user:ADA.lane@example.test']",
        "person.id.endsWith('Lane@Example.test')",
    ],
)
def test_a_condition_finds_an_address_whatever_its_capitals(condition):
    rules = [Rule(name="r", capability=("x",), when=condition, then="deny")]
    for name, holds in (("ada.lane", True), ("Ada.LANE", True), ("bob", False)):
        scope = {"args": {}, "person": {"id": f"user:{name}@example.test"}}
        assert rule_conditions.verdict_of(*rules, scope, True) == (holds, "", "")


@pytest.mark.parametrize(
    ("condition", "given", "holds"),
    [
        ("args.to == person.id", "user:Ada@Example.test", True),
        ("args.to == person.id", "user:aDA@eXAMPLE.TEST", True),
        ("args.to == person.id", "user:bob@example.test", False),
        ("'user:' + args.to == person.id", "ada@example.test", True),
        ("args.to != person.id", "user:Ada@Example.test", False),
        ("args.to != person.id", "user:ada@example.test", True),
        ("args.to == person.id && !args.to.endsWith('@EXAMPLE.test')", "user:Ada@Example.test", True),
        ("person.id in args.to", ["user:ada@example.test", "user:ADA@EXAMPLE.TEST"], True),
        (
            "person.id in args.to",
            ["ada@example.test"[:at].upper() + "ada@example.test"[at:] for at in range(16)],
            None,
        ),
    ],
)
def test_capitals_in_an_argument_pass_no_rule_about_its_person(condition, given, holds):
    rules = [Rule(name="r", capability=("x",), when=condition, then="deny")]
    scope = {"args": {"to": given, "copy": "ADA@Example.test"}, "person": {"id": "user:Ada@Example.test"}}
    assert rule_conditions.verdict_of(*rules, scope, True).holds is holds
