"""A page of the inbox, a look-up, a decision and a resolution cost the same among few rows and among many."""

import time
from collections import Counter

import pytest

import aip
from aip.actors.ipc.peers import Peers
from aip.actors.shard.abandoned_calls import AbandonedCalls
from aip.errors import UsageError
from aip.messaging.messages import Messages
from aip.runtime import codec
from aip.runtime.new_message import NewMessage
from aip.runtime.state import doubt, open_doubts
from aip.runtime.transcripts.client_calls import ClientCall

FEW, MANY = 30, 120
KINDS = ("approval", "doubt", "failed", "abandoned")
# These requests are the only ones that the measured operations cause, besides those of the resumed work itself.
COUNTED = (
    "waits",
    "doubt",
    "doubts",
    "caution",
    "stranded",
    "failure",
    "equal_requests",
    "resolve",
    "decide",
)


class Till(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:approver", when="usd > 50"))
    async def refund(self, order: int, usd: int) -> str:
        raise aip.EffectInDoubt("the bank has answered 500") if usd else UsageError("there is nothing to pay")


PLAN = {
    "apiVersion": "aip/v3",
    "kind": "Plan",
    "metadata": {"name": "shop"},
    "agents": {"till": {"use": Till}},
}


def until(condition):
    while not condition():
        time.sleep(0.05)


class Meter:
    def __init__(self, monkeypatch):
        self.counts, request = Counter(), Peers.request

        async def counted(peers, name, method, payload=b""):
            answer = await request(peers, name, method, payload)
            if any(word in method for word in COUNTED):
                self.counts.update(requests=1, bytes=len(payload) + len(answer))
            return answer

        monkeypatch.setattr(Peers, "request", counted)
        for owner, name in (
            (Messages, "get"),
            (doubt, "arguments_digest"),
            (open_doubts, "arguments_digest"),
        ):
            monkeypatch.setattr(owner, name, self._counting(name, getattr(owner, name)))

    def _counting(self, name, function):
        return lambda *arguments: self.counts.update([name]) or function(*arguments)

    def of(self, action, *arguments, **named):
        self.counts.clear()
        assert action(*arguments, **named)
        return dict(self.counts)


class Shop:
    def __init__(self, platform, calls):
        self.platform, self.calls, self.count = platform, calls, 0

    def grow_to(self, count):
        """Add rows of each kind. A message for no money is a dead letter."""
        orders, self.count = range(1_000 + self.count, 1_000 + count), count
        self.platform.send_all(
            {"target": f"shop.till/{order}-{kind}", "message": {"order": order, **usd}}
            for order in orders
            for kind, usd in enumerate(({"usd": 80}, {"usd": 5}, {"usd": 0}))
        )
        self.platform.get(self._abandon(orders))
        self.settle()

    async def _abandon(self, orders):
        for order in orders:
            message = NewMessage("client/ada", "shop.till/x", codec.encode({}), "refund", work=str(order))
            about = message, message.recipient, "", "", "", time.time(), 0.0
            self.calls._steps.keep_calls(
                [ClientCall(f"c-{order}", str(order), *about, cause="lost", is_listed=True)]
            )

    def settle(self):
        until(lambda: not any(self.platform.messages(state, limit=1) for state in ("accepted", "working")))

    def costs(self, meter):
        platform, costs = self.platform, {}
        staff = platform.as_user("mona", app="shop", role="approver")
        for kinds in (*([kind] for kind in KINDS), KINDS):
            costs[f"page of {kinds}"] = meter.of(platform.approvals, all=True, kinds=kinds, limit=20)
            costs[f"inbox of {kinds}"] = meter.of(platform.inbox, kinds=kinds, limit=20)
        costs["staff's approvals"] = meter.of(staff.approvals, limit=20)
        costs["staff's doubts"] = meter.of(staff.effects_in_doubt, limit=20)
        first = {kind: platform.approvals(all=True, kinds=[kind], limit=1)[0] for kind in KINDS}
        for kind, row in first.items():
            costs[f"one {kind}"] = meter.of(platform.approvals, all=True, kinds=KINDS, id=row["id"])
        costs["doubt of a message"] = meter.of(platform.approvals, id=first["doubt"]["message"])
        for action, *arguments in (
            (platform.decide_approval, first["approval"]["id"], False),
            (platform.resolve_effect, first["doubt"]["id"], True, "paid"),
            (platform.dismiss_messages, first["failed"]["failure"]["messages"][0]),
            (platform.dismiss_work, first["abandoned"]["id"]),
        ):
            costs[action.__name__] = meter.of(action, *arguments)
            self.settle()
        return costs


@pytest.fixture
def shop(tmp_path, monkeypatch):
    found, start = [], AbandonedCalls.__init__
    monkeypatch.setattr(
        AbandonedCalls, "__init__", lambda self, *more: found.append(self) or start(self, *more)
    )
    monkeypatch.setattr("aip.actors.broker.process.UPKEEP_EVERY_S", 3_600)
    with aip.embed(PLAN, home=tmp_path) as platform:
        yield Shop(platform, *found)


def test_the_inbox_costs_what_its_page_holds(shop, monkeypatch):
    meter = Meter(monkeypatch)
    shop.grow_to(FEW)
    among_few, all_few = shop.costs(meter), meter.of(shop.platform.approvals, all=True, kinds=KINDS)
    shop.grow_to(MANY)
    among_many, all_many = shop.costs(meter), meter.of(shop.platform.approvals, all=True, kinds=KINDS)
    for operation, counts in among_many.items():
        for unit, count in counts.items():
            # The mix of a page varies, and resumed work reads a few messages meanwhile. A scan costs four times as much.
            assert count <= 1.25 * among_few[operation].get(unit, 0) + (MANY - FEW) / 4 * (unit == "get"), (
                operation,
                unit,
            )
    for unit, count in all_many.items():
        assert count <= 1.25 * all_few[unit] * (MANY - 2) / (FEW - 1), unit
    rows = shop.platform.approvals(all=True, kinds=KINDS)
    assert Counter(row["kind"] for row in rows) == {**dict.fromkeys(KINDS, MANY - 2), "failed": 1}
    assert all(row["message"] for row in rows if row["kind"] == "doubt")
