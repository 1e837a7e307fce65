"""Messages and calls that wait for an approval or a time, among the platform's real processes."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import processes_kit
import pytest
from messages_kit import Sender, sending
from processes_kit import POOL, Log
from test_effect_gateway import peers_as
from test_kept_effects import AGENT, CELL, shop_with

import aip
from aip.actors.ipc.platform_keys import cell_stamp_key
from aip.actors.runs.service import passed_labels
from aip.errors import ApprovalDenied, ApprovalNeeded, Denied, PlatformUnavailable, Sleeping, UsageError
from aip.governance.effects.request_auth import Stamp, signed
from aip.governance.policy import rollout
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.approval import APPROVED, Grant, label
from aip.runtime.guard.credential import Claims
from aip.runtime.turns import durable_turn
from aip.storage.settings import Home

SHOP, ECHO = f"talker@{POOL}/shop.1", f"echo@{POOL}/live.1"
EVE = Claims("user:eve", ("operator",))
done: list[Any] = []


class Shop(aip.Agent):
    post: ClassVar[Callable[..., Awaitable[Any]]]

    @aip.capability(effect=True, approval=aip.Approval("user:bob", "role:admin"))
    async def refund(self, usd: float) -> str:
        done.append(usd)
        return f"paid {usd}"

    @aip.capability(durable=True)
    async def settle(self, amounts: list[float], ctx: aip.Context) -> list[str]:
        await ctx.step("look", lambda: done.append("looked"))
        told = []
        for usd in amounts:
            try:
                told.append(await ctx.call_own("refund", {"usd": usd}))
            except ApprovalDenied as denied:
                told.append(denied.message)
        return told

    @aip.capability
    async def tell_of(self, usd: float, ctx: aip.Context) -> AsyncIterator[str]:
        yield "It is "
        yield await ctx.call_own("refund", {"usd": usd})

    @aip.capability
    async def confirm(self, ctx: aip.Context) -> str:
        paid = await ctx.call_own("refund", {"usd": 1.0})
        return f"{paid} {await ctx.question('To whom?')}"

    @aip.capability(durable=True)
    async def nap(self, duration_s: float, ctx: aip.Context) -> str:
        await ctx.sleep(duration_s)
        done.append("woke")
        return "awake"

    @aip.capability
    async def pass_on(self, to: str, ctx: aip.Context) -> str:
        return await ctx.send(to, {"n": 7})

    @aip.capability
    async def sell(self, ctx: aip.Context) -> Any:
        return await self.post(tuple(ctx.labels.items()))


@pytest.fixture
async def sender(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Sender]:
    done.clear()
    monkeypatch.setitem(processes_kit.TYPES, f"talker@{POOL}", f"{__name__}:Shop")
    monkeypatch.setattr(processes_kit, "Talker", Shop)
    shipped = rollout.read(rollout.shipped())
    config = json.loads(json.dumps(dict(shipped.data)))["aip"]["config"]
    demand = {"kinds": ["*"], "types": ["echo"], "capabilities": ["echo"], "approvers": ["user:bob"]}
    for one in (demand, {**demand, "kinds": ["effect"], "types": ["*"], "capabilities": ["POST", "post"]}):
        config["approvals"].append({**one, "question": "May it?", "expires": "1h", "scope": "once"})
    place = rollout.folder(Home(tmp_path))
    revision = rollout.save_bundle(place, rollout.configured(shipped, config))
    rollout.save_versions(place, rollout.load_versions(place).stage(revision).activate())
    async with sending(tmp_path, monkeypatch) as one:
        yield one


async def decide(sender: Sender, id: str, approve: bool = True, by: str = "user:bob", **more: Any) -> Any:
    shown = await sender.until(id, "held")
    return await sender.ask(
        "decide", id=id, approval=shown["approval"]["approval"], approve=approve, by=by, **more
    )


async def test_a_message_goes_through_several_decisions_and_a_restart(sender: Sender) -> None:
    id = await sender.send(SHOP, {"amounts": [80.0, 90.0, 70.0]}, "settle")
    await sender.until(id, "held")
    (first,) = await sender.ask("waiting", by="user:bob")
    assert (first["capability"], first["arguments"], first["mine"]) == ("refund", {"usd": 80.0}, True)
    assert not (await sender.ask("waiting", by="user:ada"))[0]["mine"]
    with pytest.raises(Denied):
        await decide(sender, id, by="user:ada", role="operator")
    await decide(sender, id)
    await sender.until(id, "held")
    with pytest.raises(UsageError, match="another one"):
        await sender.ask("decide", id=id, approval=first["approval"], approve=True, by="user:bob")
    await sender.kill()
    await sender.start()
    await decide(sender, id, False, comment="too much")
    await decide(sender, id, by="user:ada", role="admin")
    shown = await sender.until(id, "done")
    assert shown["answer"] == ["paid 80.0", "user:bob denied this: too much", "paid 70.0"]
    assert (done, shown["failures"]) == (["looked", 80.0, 70.0], 0)
    assert next(one for one in sender.made._opened if isinstance(one, Log)).kinds["approval.decided"] == 3


async def test_a_decision_that_is_not_in_the_audit_log_does_not_count(
    sender: Sender, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unconfirmed(*_: Any) -> None:
        raise PlatformUnavailable("the audit log does not answer")

    id = await sender.send(SHOP, {"usd": 5.0}, "refund")
    monkeypatch.setattr(sender.brokers[-1].feed, "record", unconfirmed)
    with pytest.raises(PlatformUnavailable):
        await decide(sender, id)
    assert (await sender.ask("message", id=id))["state"] == "held"


async def test_the_policy_asks_once_for_a_message_of_a_person_an_agent_or_a_call(sender: Sender) -> None:
    with pytest.raises(ApprovalNeeded) as needed:
        await sender.cell.call(ECHO, "echo", {"n": 7}, 30)
    sent = [await sender.send(ECHO, {"n": 7}), await sender.cell.call(SHOP, "pass_on", {"to": ECHO}, 30)]
    for id in (needed.value.details["message_id"], *sent):
        await decide(sender, id)
        assert (await sender.until(id, "done"))["answer"] == 7


async def test_the_effect_gateway_verifies_a_messages_approvals_with_the_broker(
    sender: Sender, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[Any] = []

    async def post(labels: Any) -> Any:
        seen.append(labels)
        now, key = time.time(), f"k{len(seen)}"
        request = msgspec.msgpack.encode(
            {"method": "POST", "url": f"http://127.0.0.1:{till.port}/sales", "body": "1"}
        )
        stamp = Stamp(CELL, 1, AGENT, 1, "m-1", 0, now, key, "sales", key, now + 30, run="r-1", labels=labels)
        made = signed(stamp, cell_stamp_key(till.site.home, CELL, 1), request)
        await peers_as(till.site, CELL).request("effects", "effect", msgspec.msgpack.encode((made, request)))

    monkeypatch.setattr(Shop, "post", staticmethod(post), raising=False)
    async with shop_with(sender) as till:
        await till.line_up()
        id = await sender.send(SHOP, {}, "sell")
        await decide(sender, id)
        await sender.until(id, "done")
        with pytest.raises(ApprovalNeeded):
            await post(seen[-1])
        assert till.bodies == [b"1"]


@pytest.mark.parametrize(
    ("capability", "arguments", "answer"),
    [("refund", {"usd": 80.0}, "paid 80.0"), ("settle", {"amounts": [80.0]}, ["paid 80.0"])],
)
async def test_a_call_continues_after_approval_and_a_retry_gets_its_outcome(
    sender: Sender, capability: str, arguments: dict[str, Any], answer: Any
) -> None:
    """Q11."""

    async def call(key: str) -> Any:
        return await sender.cell.call(SHOP, capability, arguments, 30, person=EVE, idempotency_key=key)

    with pytest.raises(ApprovalNeeded) as needed:
        await call("")
    id, key = needed.value.details["message_id"], needed.value.details["idempotency_key"]
    assert f"aip approve {id}" in needed.value.hint
    with pytest.raises(ApprovalNeeded):
        await call(key)
    assert [(one["message"], one["sender"]) for one in await sender.ask("waiting", by="user:bob")] == [
        (id, "client/user:eve")
    ]
    await decide(sender, id)
    assert await call(key) == answer == (await sender.until(id, "done"))["answer"]
    assert await call(key) == answer
    assert (done.count(80.0), done.count("looked")) == (1, capability == "settle")


async def test_an_approval_covers_no_other_call_and_a_denial_reaches_the_caller(sender: Sender) -> None:
    async def call(usd: float, key: str = "k", **more: Any) -> Any:
        return await sender.cell.call(SHOP, "refund", {"usd": usd}, 30, idempotency_key=key, **more)

    with pytest.raises(ApprovalNeeded) as needed:
        await call(1.0)
    grant = label([Grant(needed.value.details["approval"]["digest"], "user:bob")])
    with pytest.raises(SenderNotAllowed):
        await call(1.0, labels=((APPROVED, grant),))
    await decide(sender, needed.value.details["message_id"])
    assert await call(1.0) == "paid 1.0"
    assert await call(1.0, person=EVE) == "paid 1.0"  # The record answers, so nothing is to be approved.
    with pytest.raises(ApprovalNeeded):
        await call(1.0, "other", person=EVE)
    with pytest.raises(ApprovalNeeded) as needed:
        await call(2.0, "other")
    await decide(sender, needed.value.details["message_id"], False, comment="no")
    with pytest.raises(ApprovalDenied, match="user:bob denied this: no"):
        await call(2.0, "other")
    assert done == [1.0]


async def test_a_stream_and_a_question_go_on_after_an_approval(sender: Sender) -> None:
    async def read() -> list[str]:
        return [
            part async for part in sender.cell.stream(SHOP, "tell_of", {"usd": 3.0}, 30, idempotency_key="s")
        ]

    async def confirm(**more: Any) -> Any:
        return await sender.cell.call(SHOP, "confirm", {}, 30, idempotency_key="c", **more)

    for call in (read, confirm):
        with pytest.raises(ApprovalNeeded) as needed:
            await call()
        await decide(sender, needed.value.details["message_id"])
    assert await read() == ["It is ", "paid 3.0"]
    with pytest.raises(aip.errors.InputNeeded) as asked:
        await confirm()
    assert [(one["kind"], one["question"]) for one in await sender.ask("waiting", by="user:bob")] == [
        ("question", "To whom?")
    ]
    assert await confirm(answers={asked.value.details["questions"][0]["id"]: "Eve"}) == "paid 1.0 Eve"
    assert sorted(done) == [1.0, 3.0]


async def test_work_that_sleeps_wakes_by_itself_and_delays_no_other_message(
    sender: Sender, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(durable_turn, "SLEEP_HERE_S_MAX", 0.0)
    long = await sender.send(SHOP, {"duration_s": 86_400.0 * 30}, "nap")
    await sender.until(await sender.send(SHOP, {"duration_s": 0.0}, "nap"), "done")
    shown = await sender.ask("message", id=long)
    assert (shown["state"], shown["failures"]) == ("scheduled", 0)
    with pytest.raises(Sleeping) as sleeps:
        await sender.cell.call(SHOP, "nap", {"duration_s": 1.0}, 30)
    await sender.kill()
    await sender.start()
    assert (await sender.until(sleeps.value.details["message_id"], "done"))["answer"] == "awake"
    assert done == ["woke", "woke"]


@pytest.mark.parametrize(
    ("origin", "chain", "name", "is_kept"),
    [
        ("client-broker-1", (), "message", True),
        ("cell-1", ("clerk/1",), "message", True),
        ("client-1", (), "message", False),
        ("cell-1", ("clerk/1",), "attempt", False),
    ],
)
def test_a_service_passes_on_the_approvals_of_a_message_only(
    origin: str, chain: tuple[str, ...], name: str, is_kept: bool
) -> None:
    labels = ((name, "m-1"), (APPROVED, "d=user:bob"))
    call = Envelope("1", Kind.CALL, "a/1", "b/1", "ask", b"", origin=origin, chain=chain, labels=labels)
    passed = passed_labels(call, {"team": "shop"}, "helper")
    assert (passed[-1] == labels[-1]) == (APPROVED in dict(passed)) == is_kept


@pytest.mark.parametrize(("caller", "service"), [("deny", "approval"), ("approval", "deny")])
def test_the_stricter_untrusted_mode_of_caller_and_service_applies(caller: str, service: str) -> None:
    call = Envelope("1", Kind.CALL, "a/1", "b/1", "ask", b"", labels=(("aip.untrusted", caller),))
    assert ("aip.untrusted", "deny") in passed_labels(call, {"aip.untrusted": service}, "helper")
