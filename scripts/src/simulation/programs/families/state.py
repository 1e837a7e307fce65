"""Work that changes its agent's checkpointed state, while other messages change it too.

Most changes commute, so the final state shows whether each took effect once. `looks` marks the statements that do not.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from ..generate import Block, Node
from ..writer import Family, Form, Writer, inner, lines
from . import updates

SAVE = "await ctx.checkpoint(self.saved())"
CHANGES = ("number", "number", "list", "dict", "new_key", "nested", "counted", "slots", "beside_secret")
READS = ("decide", "report", "overwrite", "queue", "read_and_write", "report_nested")

AGENT = """\
reentrant = {reentrant}

async def on_start(self, ctx: aip.Context) -> None:
    saved = ctx.restored or {}
    self.balance = saved.get("balance", 100)
    self.busy = saved.get("busy", 0)
    self.stage = saved.get("stage", "new")
    self.history = saved.get("history", [])
    self.jobs = saved.get("jobs", ["a", "b"])
    self.accounts = saved.get("accounts", {"ada": {"usd": 0}})
    self.login = saved.get("login", {"token": "made-up", "uses": 0})
    self.tally = Counter(saved.get("tally", {}))
    self.recent = deque(saved.get("recent", []))
    self.meter = Meter()
    self.meter.units = saved.get("units", 0)
    self.by_day = defaultdict(lambda: defaultdict(int))
    for day, row in saved.get("by_day", {"monday": {"ada": 0}}).items():
        self.by_day[day].update(row)

def saved(self) -> dict:
    plain = ("balance", "busy", "stage", "history", "jobs", "accounts", "login")
    return {name: getattr(self, name) for name in plain} | {
        "tally": dict(self.tally),
        "recent": list(self.recent),
        "units": self.meter.units,
        "by_day": {day: dict(row) for day, row in self.by_day.items()},
    }

@aip.capability
async def show(self) -> dict:
    return self.saved()
"""
ON_STOP = f"""
async def on_stop(self, ctx: aip.Context) -> None:
    {SAVE}
"""
VISITORS = f"""
def receive(self, number: int) -> None:
    arrived(number)
    self.balance += 1000 * number
    self.stage = f"visited {{number}}"
    self.history.append(f"visitor {{number}}")
    self.jobs.append(f"job{{number}}")
    self.accounts["ada"]["usd"] += 1000 * number
    self.accounts[f"visitor {{number}}"] = {{"usd": number}}
    self.by_day["monday"]["ada"] += 1000 * number
    self.tally["calls"] += 1000 * number
    self.recent.append(f"visitor {{number}}")
    self.meter.units += 1000 * number
    self.login["uses"] += 1000 * number

@aip.capability
async def deposit(self, number: int, ctx: aip.Context) -> None:
    self.receive(number)
    {SAVE}

@aip.capability(durable=True)
async def subscribe(self, number: int, ctx: aip.Context) -> None:
    self.receive(number)
    {SAVE}
    await ctx.sleep(5)
    self.history.append(f"renewal {{number}}")
    {SAVE}
"""


def agent(rng: random.Random, visitors: str = VISITORS) -> str:
    head = AGENT.replace("{reentrant}", str(rng.random() < 0.3))
    return head + rng.choice(("", "", ON_STOP)) + visitors + "\n{work}"


def draw(rng: random.Random, node: Callable[..., Node]) -> Block:
    kinds = [*rng.sample((*CHANGES, *READS, "alias", "counter", "branches", "loop"), 4), "wait", "act"]

    def block(depth: int, may_read: bool) -> Block:
        # A read beside another branch would depend on their race.
        some = [one for one in kinds if (may_read or one not in READS) and (depth < 2 or one in CHANGES)]
        some = [one for one in some if depth == 0 or one != "loop"] or ["wait"]
        return tuple(make(rng.choice(some), depth, may_read) for _ in range(rng.randint(1, 4 - depth)))

    def make(kind: str, depth: int, may_read: bool) -> Node:
        if kind == "branches":
            return node(kind, block(depth + 1, False), block(depth + 1, False))
        if kind == "loop":  # Equal acts are the matter of `repeats`.
            return node(kind, (node(rng.choice(CHANGES)), node("wait")))
        return node(kind, block(depth + 1, may_read)) if kind in ("alias", "counter") else node(kind)

    return (*block(0, True), node("wait"), *block(0, True))


def _saved(write: Writer) -> str:
    """A checkpoint now, or only later."""
    return SAVE if write.rng.random() < 0.6 else ""


def _change(statement: str) -> Form:
    return lambda write, node: lines(statement.replace("SITE", str(node.site)), _saved(write))


def _alias(write: Writer, node: Node) -> str:
    name = f"account{node.site}"
    return lines(
        f'{name} = self.accounts["ada"]',
        write.rng.choice(("", f'{name}["usd"] += 1')),
        write.wait(node.site),
        write.block(node.blocks[0]),
        f'{name}["usd"] += {node.site}',
        _saved(write),
    )


def _counter(write: Writer, node: Node) -> str:
    return lines(
        "self.busy += 1",
        _saved(write),
        "try:",
        inner(write.block(node.blocks[0])),
        "finally:",
        inner("self.busy -= 1", _saved(write)),
    )


def _decide(write: Writer, node: Node) -> str:
    site = f"pay{node.site}"
    return lines(
        f"looks({node.site})",
        f"if {write.rng.choice(('95 <= self.balance < 1000', 'self.balance >= 95', 'not self.history'))}:",
        inner(
            "self.balance -= 10",
            f'self.history.append("{site}")',
            _saved(write),
            "await " + write.act(site, '"granted"'),
        ),
        "else:",
        inner("await " + write.act(site, '"refused"')),
    )


def _report(write: Writer, node: Node) -> str:
    name = f"balance{node.site}"
    use = write.rng.choice((f'answer["{name}"] = {name}', "await " + write.act(f"tell{node.site}", name)))
    return lines(f"looks({node.site})", f"{name} = self.balance", use)


def _queue(write: Writer, node: Node) -> str:
    job, look = f"job{node.site}", f"looks({node.site})"
    act, wait = "await " + write.act(f"run{node.site}", job), write.rng.choice(("", write.wait(node.site)))
    if write.rng.random() < 0.5:
        body = inner(act, f"self.jobs.remove({job})", _saved(write), wait)
        return lines(look, f"for {job} in list(self.jobs):", body)
    return lines(look, "while self.jobs:", inner(f"{job} = self.jobs.pop(0)", _saved(write), act, wait, look))


FAMILY = Family(
    draw,
    {
        "number": _change("self.balance -= SITE"),
        "list": _change('self.history.append("entry SITE")'),
        "dict": _change('self.accounts["ada"]["usd"] += SITE'),
        "new_key": _change('self.accounts.setdefault("new SITE", {"usd": 0})["usd"] += 1'),
        "nested": _change('self.by_day["monday"]["ada"] += SITE\nself.by_day["day SITE"]["bob"] += 1'),
        "counted": _change('self.tally["calls"] += SITE\nself.recent.append("entry SITE")'),
        "slots": _change("self.meter.units += SITE"),
        "beside_secret": _change('self.login["uses"] += SITE'),
        "alias": _alias,
        "counter": _counter,
        "loop": lambda write, node: lines("for _ in range(3):", inner(write.block(node.blocks[0]))),
        "decide": _decide,
        "report": _report,
        "report_nested": lambda _, node: lines(
            f"looks({node.site})",
            f'answer["seen{node.site}"] = [self.by_day["monday"]["ada"], self.meter.units]',
        ),
        "queue": _queue,
        # These two are saved at once: else nothing says whether they come before or after a message to a restarted agent.
        "overwrite": lambda _, node: lines(f"looks({node.site})", f'self.stage = "stage {node.site}"', SAVE),
        "read_and_write": lambda _, node: lines(f"looks({node.site})", "self.balance *= 2", SAVE),
    },
    agent,
    SAVE,
    explicit=Family(draw, updates.FORMS, updates.agent, has_visitors=True),
    has_visitors=True,
)
