"""Generated scenarios ask for the same orders by every carrier at once, and each order is paid once (E15).

    order_scenarios.py   draws the orders, the requests and the disturbances from a seed
    order_shop.py        the application, its ledger, and the carriers
    orders_app/shop.py   the agents

The test plays the staff. They approve and deny, cancel, release keys, resolve doubts by the ledger, and continue work that has
stopped halfway. The platform is killed at random times and in the middle of acts, and once comes back with new code.

    always     an order has at most one payment more than releases, and at most one open approval
    at rest    all work has ended, and each answer is a receipt of its own order
    at last    one more request for each order gets its receipt, and the accounts' states equal the ledger

The id of a case is its seed, which fixes the scenario but not the timing. `ORDER_SEEDS=100-140` tries other seeds.
"""

import json
import os
import random
import re
import time
from collections import Counter
from concurrent.futures import CancelledError
from contextlib import suppress

import pytest
from act_office import PATIENCE_S, mentions
from act_outside import outside_world
from order_scenarios import ACCOUNTS, CARRIERS, KINDS, Order, Step, scenario
from order_shop import Shop

from aip.errors import AIPError, ApprovalNeeded, NotFound, UsageError
from aip.runtime.state.shared_keys import SHARED

# A request may fail only for a cause that the scenario has made.
EXPLAINED = r"happens once for|denied|cancelled|declined|hung up"


class Play:
    def __init__(self, shop: Shop, orders: list[Order], seed: int) -> None:
        self.shop, self.orders, self._draw = shop, orders, random.Random(seed)
        self.counts: Counter[str] = Counter()
        self._releases: Counter[Order] = Counter()
        self._grants: Counter[Order] = Counter()
        self._cancelled: set[str] = set()
        self._doubled: set[frozenset[str]] = set()
        self._is_calm = False

    def _note(self, event: str, *about: object) -> None:
        """Count an event, and print it for the report of a failure."""
        self.counts[event] += 1
        print(f"{time.time():.2f}", event, *about)

    def take(self, step: Step) -> None:
        self._note(step.action, step.order.id, step.usd or step.detail)
        match step.action:
            case "fault":
                self.shop.set_fault(step.order, step.detail)
            case "cancel":
                self._cancel(step.order, 0.5)
            case "release":
                self._release(step.order)
            case "kill" | "new code":
                self.shop.restart(has_new_code=step.action == "new code")
            case carrier:
                self.shop.ask(carrier, step.order, step.usd)
        if step.pause_s:
            time.sleep(step.pause_s)
            self._attend()
        self._interrupt()

    def _interrupt(self) -> None:
        if id := self.shop.interrupted():
            if self._draw.random() < 0.35:
                self._note("kill in an act", id)
                self.shop.restart()
            else:
                self._cancel(self._order_in(id), 1)

    def _cancel(self, order: Order, share: float) -> None:
        for id in self.shop.cancel(order, lambda: self._draw.random() < share):
            self._note("cancelled", order.id, id)
            self._cancelled.add(id)

    def _key(self, order: Order) -> tuple[str, ...]:
        return KINDS[order.kind].key_name, *filter(None, [order.account]), order.id

    def _holder(self, order: Order) -> dict:
        try:
            return self.shop.platform.business_key(*self._key(order))
        except NotFound:
            return {"state": "free"}

    def _release(self, order: Order) -> None:
        if self._holder(order)["state"] == "done":
            self.shop.platform.release_business_key(*self._key(order))
            self._releases[order] += 1
            self._note("released", order.id)

    def _order_in(self, value: object) -> Order:
        orders = [order for order in self.orders if mentions(value, order.id)]
        assert len(orders) == 1, value
        return orders[0]

    def _payment(self, order: Order) -> list | None:
        """Return the order's payment since its last release."""
        payments = self.shop.ledger(order)[self._releases[order] :]
        assert len(payments) <= 1, f"{order.id} is paid twice"
        return payments[0] if payments else None

    # The staff

    def _attend(self) -> list[dict]:
        """Look at everything that waits for a person, decide some of it, and return it."""
        platform = self.shop.platform
        rows = platform.approvals(all=True, kinds=("approval", "doubt", "abandoned"))
        self._check_approvals([row for row in rows if row["kind"] == "approval"])
        for row in (row for row in rows if self._draw.random() < 0.4):
            try:
                self._decide(row)
            except (NotFound, UsageError) as error:  # The work has ended meanwhile.
                self._note("too late", row["id"], error)
        for order in self.orders:
            self._payment(order)
        return rows

    def _decide(self, row: dict) -> None:
        platform = self.shop.platform
        if row["kind"] == "abandoned":
            self._note("continued", row["id"], platform.continue_work(row["id"]))
        elif row["kind"] == "doubt":
            payment = self._payment(order := self._order_in(row))
            platform.resolve_effect(row["id"], bool(payment), payment and payment[2])
            self._note("resolved", order.id, row["id"], payment)
        else:
            order = self._order_in(row)
            is_approved = self._is_calm or self._draw.random() < 0.7
            platform.decide_approval(row["id"], is_approved)
            self._grants[order] += is_approved
            self._note(
                "approved" if is_approved else "denied", order.id, row["id"], row["message"] or row["run"]
            )

    def _check_approvals(self, rows: list[dict]) -> None:
        """The list is not read at one instant, so two approvals count as open together only if two lists have them."""
        assert not [row["question"] for row in rows if SHARED in row["question"]], (
            "an approver sees an internal mark"
        )
        rows = [row for row in rows if self._cancelled.isdisjoint((row["message"], row["run"]))]
        orders = set(self.orders)
        groups = {frozenset(row["id"] for row in rows if mentions(row, order.id)) for order in orders}
        doubled = {ids for ids in groups if len(ids) > 1}
        again = set().union(*doubled & self._doubled)
        assert not again, f"an order has two open approvals: {[row for row in rows if row['id'] in again]}"
        self._doubled = doubled

    def _finish_half_done(self) -> list[dict]:
        """Retry the ended work that has acted under a key, as the refusals of other requests advise. Return its keys."""
        platform = self.shop.platform
        holders = {order: self._holder(order) for order in self.orders}
        holders = {order: holder for order, holder in holders.items() if holder["state"] == "half done"}
        for order, holder in holders.items():
            kind, _, id = holder["work"].removeprefix("the ").partition(" ")
            try:
                # A model has read the error.
                if kind == "message" and platform.message(id)["state"] == "done":
                    self.shop.repeat(order, holder["idempotency_key"])
                elif kind == "message":
                    platform.retry_message(id)
                elif kind == "task":
                    platform.retry(id.partition("/")[0], "pay")
                self._note("half done", holder)
            except UsageError as error:
                self._note("not retried", holder, error)
        return [*holders.values()]

    def _open_work(self) -> list:
        platform = self.shop.platform
        return [
            *(order for order, answer in self.shop.calls if not answer.done()),
            *self.shop.open_messages(),
            *(view for _, id in self.shop.runs if not (view := platform.run(id))["finished_at_s"]),
        ]

    def come_to_rest(self) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while left := self._attend() + self._open_work() or self._finish_half_done():
            assert time.monotonic() < deadline, (
                f"this work never ends: {json.dumps(left, default=str, indent=1)}"
            )
            self._interrupt()
            time.sleep(0.1)

    # The checks at rest

    def _check_answer(self, order: Order, answer: object) -> None:
        receipts = set(re.findall(r"receipt-\w+", str(answer)))
        assert receipts <= {row[2] for row in self.shop.ledger(order)}, (order.id, answer)
        assert receipts or re.search(EXPLAINED, str(answer)), f"{order.id} has failed: {answer}"

    def check_answers(self) -> None:
        platform = self.shop.platform
        for order, answer in self.shop.calls:
            with suppress(
                AIPError, CancelledError
            ):  # A kill has cut the call off, or it has gone on as a message.
                self._check_answer(order, answer.result())
        for row in platform.messages():
            view = platform.message(row["message"])
            if (
                view["state"] != "cancelled"
                and "clean_up_of" not in view
                and (view["error"] or view["answer"])
            ):
                self._check_answer(self._order_in(view["arguments"]), view["error"] or view["answer"])
        for order, id in self.shop.runs:
            if (view := platform.run(id))["state"] == "cancelled":
                continue
            if view["state"] == "succeeded":
                self._check_answer(order, platform.result(id))
            elif order.kind == "deposit" and view["tasks"]["pay"]["error"]["code"] == ApprovalNeeded.code:
                pass  # A task cannot wait for an approval that the agent of another run asks for.
            else:
                self._check_answer(order, json.dumps([view["tasks"]["pay"], view["error"]]))

    def ask_once_more(self) -> None:
        self.shop.clear_faults()
        self._is_calm = True
        # The doubt of a cancelled effect may stay unlisted until an equal request meets it.
        for order in (order for order in self.orders if self._holder(order)["state"] == "in doubt"):
            for usd in order.amounts:
                self.shop.ask("message", order, usd)
        self.come_to_rest()
        for order in self.orders:
            self.shop.ask("message", order, (self._payment(order) or [0, order.usd])[1])
        self.come_to_rest()
        for order, id in self.shop.messages[-len(self.orders) :]:
            view, payment = self.shop.platform.message(id), self._payment(order)
            assert payment, (order.id, view)
            assert view["answer"] == payment[2], (order.id, view)
            if KINDS[order.kind].needs_approval:
                assert self._grants[order] >= len(self.shop.ledger(order)), f"{order.id} lacks an approval"

    def check_books(self) -> None:
        for account in ACCOUNTS:
            paid = [
                row for order in self.orders if order.account == account for row in self.shop.ledger(order)
            ]
            assert sorted(self.shop.platform.call(f"shop.account/{account}", "show")) == sorted(paid)


def cases() -> list:
    """CI tries two seeds, and the night the others."""
    first, _, last = os.environ.get("ORDER_SEEDS", "0-13").partition("-")
    is_chosen = "ORDER_SEEDS" in os.environ
    return [
        pytest.param(
            seed,
            marks=[pytest.mark.nightly] * (seed >= 2 and not is_chosen),
            id=f"seed-{seed}",
        )
        for seed in range(int(first), int(last or first) + 1)
    ]


@pytest.mark.parametrize("seed", cases())
def test_each_order_is_paid_once_and_the_books_agree(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("ORDERS_OUTSIDE", str(tmp_path / "outside"))
    orders, steps = scenario(seed)
    with outside_world(tmp_path / "unused") as outside:
        play = Play(shop := Shop(tmp_path, outside.url), orders, seed)
        try:
            shop.start()
            for step in steps:
                play.take(step)
            play.come_to_rest()
            play.check_answers()
            play.ask_once_more()
            play.check_books()
        finally:
            shop.stop()
            print(f"seed {seed}: {shop.requests} requests, {shop.kills} kills, {dict(play.counts)}")


def test_the_seeds_of_ci_use_each_carrier_with_a_key_on_an_act_and_on_whole_work():
    steps = [step for seed in (0, 1) for step in scenario(seed)[1] if step.action in CARRIERS]
    assert len({(step.action, bool(step.order.account)) for step in steps}) == 2 * len(CARRIERS)
