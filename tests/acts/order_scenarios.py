"""Draws a scenario from a seed: the orders, the requests for them, and what disturbs those. This module does no I/O."""

import random
from dataclasses import dataclass

CARRIERS = (
    "call",
    "keyed call",
    "message",
    "timer",
    "batch",
    "agent",
    "durable agent",
    "agent in a call",
    "model",
)


@dataclass(frozen=True)
class Kind:
    """A capability of `orders_app/shop.py`, with the name of its business key."""

    key_name: str
    needs_approval: bool = False
    is_booked: bool = (
        False  # The key is on a whole durable capability, which also updates an account's `State`.
    )


KINDS = {
    "refund": Kind("till.refund"),
    "payout": Kind("till.payout", needs_approval=True),
    "tip": Kind("till.pay_tip"),
    "bonus": Kind("till.pay_bonus", needs_approval=True),
    "rent": Kind("account.rent", is_booked=True),
    "deposit": Kind("account.deposit", needs_approval=True, is_booked=True),
}
ACCOUNTS = "a", "b"


@dataclass(frozen=True)
class Order:
    id: str
    kind: str
    usd: int
    account: str  # It is "" unless the order is booked.


@dataclass(frozen=True)
class Step:
    """One thing that the test does, after which it waits for `pause_s`.

    `action` is a carrier, `fault`, `cancel`, `release`, `kill` or `new code`. A fault's `detail` is `declined`, `raises`
    or a point of the work at which the test then kills the platform or cancels the order's requests.
    """

    action: str
    order: Order
    usd: int = 0
    detail: str = ""
    pause_s: float = 0.0


def scenario(seed: int) -> tuple[list[Order], list[Step]]:
    """Return two orders of each kind. Each is asked for by several carriers at once, and then again later."""
    draw = random.Random(seed)
    orders = [
        Order(f"{kind}-{number}", kind, draw.randint(2, 99), draw.choice(ACCOUNTS) if about.is_booked else "")
        for kind, about in KINDS.items()
        for number in range(2)
    ]
    draw.shuffle(orders)
    interrupted, steps = draw.sample(orders, 3) + [order for order in orders if order.account], []

    def requests(order: Order, count: int) -> list[Step]:
        amounts = draw.choices([order.usd, order.usd + 100], [12, 1], k=count)
        return [
            Step(carrier, order, usd)
            for carrier, usd in zip(draw.sample(CARRIERS, count), amounts, strict=True)
        ]

    for number, order in enumerate(orders):
        if order in interrupted:
            points = ["begun", "acted", *["recorded", "booked"] * bool(order.account)]
            steps.append(Step("fault", order, detail=draw.choice(points)))
        if draw.random() < 0.35:
            steps.append(Step("fault", order, detail=draw.choice(["declined", "raises"])))
        steps += requests(order, draw.choice([2, 3, 4, len(CARRIERS)]))
        for _ in range(2):
            earlier, pause_s = draw.choice(orders[: number + 1]), draw.uniform(0, 0.3)
            if (action := draw.choice(["cancel", "release", ""])) == "cancel":
                earlier = draw.choice([order, earlier])
            steps += [Step(action, earlier, pause_s=pause_s)] if action else []
            steps += requests(earlier, draw.randint(0, 2))
    for action in "kill", "new code":
        steps.insert(draw.randrange(len(steps)), Step(action, orders[0]))
    return orders, steps
