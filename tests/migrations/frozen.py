"""Work that commit 251e56f4 left waiting under each `apiVersion`. The keys in these fixtures were made for them alone.

    with thawed("home-v1", tmp_path) as shop, shop.embed() as platform:
        shop.end_waits(platform)
        assert shop.paid("keyless") == PAYMENTS["keyless"]

`write_frozen.py` wrote each fixture with the application in `shop/`, and closed the platform cleanly:

    home-v1 to home-v3  the data directory of `aip.embed`, under each version
    database-v1         a dump of the schema `aip` in PostgreSQL, with the work of `home-v1`

`NAME.tar.xz` has the state, and `NAME.json` has the ids, the open approvals and the ledger. Each holds these kinds of work:

    waits for an event      keyed, keyless, steps, uuids, nested, sends, gathers: see `Orders` in `shop/shop_agents.py`
                            clientkey: `keyless` under the client's idempotency key `CLIENT_KEY`
                            mcp: has called a tool that the plan lists under `effects`, and one that it does not list
                            closure, attribute, monthly: under v1 only
    waits for an approval   calls: durable; plain, plaincall, plainown: not durable; approval: has not begun
                            clerk, llm: a subclass of `LLMAgent`, and the class itself
                            cashier: pydantic-ai, whose first tool has left 90 in its wallet; graph: LangGraph
                            chat: the third turn of a chat with `Clerk`
                            run: the second task of `batch.yaml`
    waits for its time      sleeps: for 30 minutes; timer: a message that has not begun, due in 2 hours
    has failed              dead: a dead letter that has paid through a keyless `ctx.call_own`; a retry makes a new message
    has no run yet          schedule: `nightly.yaml`, on leap days; published: `offer.yaml`
    is only state           contextchat: a chat whose two turns have left `BASKET` in the context of a pydantic-ai agent
                            the agents in `STATES`: a `State`, a checkpoint, and the `State` of a spawned child

No wait may exceed 366 days, and finished messages are deleted after a week. So `thawed` sets the clock back to the fixture's day.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import aip
from aip.client import Platform

HERE = Path(__file__).parent
sys.path += [str(HERE.parent), str(HERE.parent / "models")]

from scripted_server import Say, Server, scripted  # noqa: E402

FIXTURES = ("home-v1", "home-v2", "home-v3", "database-v1")
CLOCK = HERE.parents[1] / "scripts" / "cluster" / "clock"
MODEL_PORT = 28_461  # The stored plans name it, and the addresses of agents hash it.
DATABASE_KEY = "the key of the frozen shop, which guards nothing"
CLIENT_KEY = "order-17"
ENDED = ("done", "failed", "refused", "cancelled", "expired")
ADOPT_DATABASE = """
UPDATE aip.lease SET deployment = jsonb_set(deployment, '{site}', jsonb_build_object(
  'system', (SELECT system_identifier::text FROM pg_control_system()),
  'database', (SELECT oid::bigint FROM pg_database WHERE datname = current_database()),
  'branch', '',
  'tables', ARRAY(SELECT ('aip.' || name)::regclass::oid::bigint FROM unnest('{lease,chunks,inbox,frames,machines}'::text[]) name)
))"""

V1_ONLY = ("closure", "attribute", "monthly")
AT_EVENTS = ("keyed", "keyless", "steps", "uuids", "nested", "sends", "gathers", "clientkey", "mcp", *V1_ONLY)
AT_APPROVALS = (
    "calls",
    "plain",
    "plaincall",
    "plainown",
    "approval",
    "clerk",
    "llm",
    "cashier",
    "graph",
    "chat",
)

# The sorted lines of the ledger for each kind, once its work has finished and has made each payment once.
PAYMENTS = {
    kind: [f"{kind} 1", f"{kind} 2"]
    for kind in (*AT_EVENTS, *AT_APPROVALS, "sleeps", "dead", "schedule", "published")
} | {
    "gathers": ["gathers 1a", "gathers 1b", "gathers 2"],
    "mcp": ["mcp 1", "mcp 2", "mcp unlisted"],
    "monthly": ["monthly fee", "monthly fee"],
    "approval": ["approval 1"],
    "cashier": ["cashier 1", "cashier 2 wallet=90"],
    "chat": ["chat 0", "chat 1", "chat 2"],
    "contextchat": ["contextchat lamp", "contextchat mug"],
    "timer": ["timer 1"],
    "run": ["run 1", "run 2", "run deposit"],
}
# The answer of each agent's capability `read`.
STATES = {"shop.cart/ada": ["lamp", "mug"], "shop.tally/ada": 12, "shop.branch/ada": ["coin"]}
# The answer to "show basket" in the chat `contextchat`, as JSON.
BASKET = {"usd": 80, "delivery": {"parcels": 2}, "items": ["lamp", "mug"], "prices": {"lamp": 10, "mug": 10}}


@dataclass(frozen=True)
class Shop:
    """A copy of the application, with its state and its ledger."""

    app: Path
    home: Path
    ledger: Path
    model: Server
    database: str | None  # The URL, if a database has the state.
    record: dict[str, Any]  # The fixture's JSON.

    @property
    def messages(self) -> dict[str, str]:
        """The id of each kind's message."""
        return self.record["messages"]

    @property
    def payments(self) -> dict[str, list[str]]:
        """`PAYMENTS`, without the kinds that this fixture lacks."""
        return {
            kind: lines for kind, lines in PAYMENTS.items() if kind in self.messages or kind not in V1_ONLY
        }

    def embed(self) -> Any:
        key = DATABASE_KEY if self.database else None
        return aip.embed(self.app / "plan.yaml", home=self.home, database=self.database, database_key=key)

    def lines(self) -> list[str]:
        return self.ledger.read_text(encoding="utf-8").splitlines()

    def paid(self, kind: str) -> list[str]:
        return sorted(line for line in self.lines() if line.split()[0] == kind)

    def send_events(self, platform: Platform) -> None:
        for kind in AT_EVENTS:
            if kind in self.messages:
                platform.send_event(f"go:{kind}")

    def approve(self, platform: Platform) -> None:
        """Grant the open approvals. Doubts and holds stay as they are."""
        for row in platform.approvals(kinds=["approval"]):
            platform.decide_approval(row["id"])

    def end_waits(self, platform: Platform, timeout_s: float = 120) -> None:
        """Send the events and grant the approvals, until all messages and the run have ended. Held work fails this."""

        def has_ended() -> bool:
            self.approve(platform)
            states = [platform.message(id)["state"] for id in self.messages.values()]
            run = platform.run(self.record["runs"]["run"])
            return set(states) <= set(ENDED) and run["state"] in ("succeeded", "failed", "cancelled")

        self.send_events(platform)
        until(has_ended, timeout_s)


@contextmanager
def thawed(
    name: str, folder: Path, *, version: str = "aip/v3", later_s: int = 3 * 3600, database: str | None = None
) -> Iterator[Shop]:
    """Unpack a fixture into `folder`, copy the application, set the clock back, and start the model.

    Args:
        name: One of `FIXTURES`.
        folder: An empty folder.
        version: The `apiVersion` of the copied plans.
        later_s: The time since the freeze. By default the sleep and the timer are overdue.
        database: The URL of an empty database for `database-v1`. By default a new server is started, or the test is skipped.
    """
    record = json.loads((HERE / f"{name}.json").read_text(encoding="utf-8"))
    with tarfile.open(HERE / f"{name}.tar.xz") as packed:
        packed.extractall(folder, filter="tar")  # Keys must keep their permissions.
    with ExitStack() as stack:
        if (dump := folder / "dump.sql").exists():
            database = database or stack.enter_context(new_database())
            load(dump, database)
        shop = stack.enter_context(installed(folder, version, database, record))
        stack.enter_context(clock_at(record["written_at_s"] + later_s, folder))
        yield shop


@contextmanager
def installed(folder: Path, version: str, database: str | None, record: dict[str, Any]) -> Iterator[Shop]:
    """Copy the application into `folder`, and give it its ledger and its model."""
    app, ledger = folder / "shop", folder / "ledger"
    shutil.copytree(HERE / "shop", app, ignore=shutil.ignore_patterns("__pycache__"))
    for plan in app.glob("*.yaml"):
        plan.write_text(plan.read_text(encoding="utf-8").replace("aip/v1", version, 1), encoding="utf-8")
    ledger.write_text("".join(f"{line}\n" for line in record["ledger"]), encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch, model_server() as model:
        patch.setenv("SHOP_LEDGER", str(ledger))
        patch.setenv("LOGNAME", "ada")  # The owner of the frozen work.
        patch.setattr(sys, "path", list(sys.path))
        try:
            yield Shop(app, folder / "home", ledger, model, database, record)
        finally:
            for module in app.glob("*.py"):  # The next copy is in another folder.
                sys.modules.pop(module.stem, None)


@contextmanager
def clock_at(time_s: float, folder: Path) -> Iterator[None]:
    """Let the wall clock of this process and its children run on from `time_s`."""
    ahead_s, real_ns = round(time_s - time.time()), time.time_ns
    (folder / "clock").write_text(str(ahead_s))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAB_CLOCK", str(folder / "clock"))
        patch.setenv("PYTHONPATH", str(CLOCK), prepend=os.pathsep)
        patch.setattr(time, "time_ns", lambda: real_ns() + ahead_s * 10**9)
        patch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        yield


def obey(request: dict[str, Any]) -> Say:
    """Answer a prompt such as "pay chat 1, wire chat 2": call each tool with the words after it, and then say the results."""
    messages = request["messages"]
    start = max(place for place, message in enumerate(messages) if message["role"] == "user")
    results = [message["content"] for message in messages[start:] if message["role"] == "tool"]
    commands = [command.split(" ", 1) for command in messages[start]["content"].split(", ")]
    if len(results) >= len(commands):
        return Say(", ".join(results))
    tool, what = commands[len(results)]
    return Say(calls=((tool, {"what": what}),), first_call=len(messages))


@contextmanager
def model_server() -> Iterator[Server]:
    """Start the model. Its port is fixed, so this waits while another test has it."""
    with ExitStack() as stack:

        def listen() -> Server | None:
            try:
                return stack.enter_context(scripted(obey, port=MODEL_PORT))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                return None

        yield until(listen, 240)


@contextmanager
def new_database() -> Iterator[str]:
    """Yield the URL of an empty database on a new server, or skip the test."""
    from postgres_server import address, postgres_server

    with postgres_server() as port:
        yield address(port)


def postgres_program(name: str) -> Path:
    from soak.machines.postgres import NO_SERVER, find_initdb

    return (find_initdb() or pytest.skip(NO_SERVER)).with_name(name)


def load(dump: Path, database: str) -> None:
    """Load a dump, and record the new database as its original. AIP would otherwise hold all work, as it does in a copy."""
    options = ["-Xq", "-v", "ON_ERROR_STOP=1", "-f", dump, "-c", ADOPT_DATABASE]
    subprocess.run([postgres_program("psql"), *options, database], check=True, stdout=subprocess.DEVNULL)


def until(condition: Callable[[], Any], timeout_s: float = 120) -> Any:
    """Return the first true value of `condition`."""
    deadline_s = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline_s, f"did not come true within {timeout_s} s"
        time.sleep(0.2)
    return value
