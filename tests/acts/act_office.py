"""The platform on which the cells of the matrix are tried: an application in a process of its own, which the tests can kill."""

import json
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path

import pytest
from act_outside import Outside, outside_world
from click.testing import CliRunner
from simulation.roads import ROADS
from warm_python import WARM_PYTHON
from x402_facilitator import HOST

import aip
from aip.actors.records.run_spec import Submitter
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line

PATIENCE_S = 120  # Only a cell that hangs waits this long.
SELLER, PRICE_USD = "acme", 0.002
PAYMENTS = {
    "network": "eip155:84532",
    "asset": "0x036CbD53842c5426634e7929541eC2318f3dCF7e",
    "pay_to": "0x209693bc6afc0c5328ba36faf03c514ef312287c",
}


def until(condition: Callable[[], object]):
    deadline = time.monotonic() + PATIENCE_S
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.02)
    return value


def mentions(value: object, name: str) -> bool:
    return bool(re.search(rf"(?<![a-z]){name}(?![a-z0-9_])", json.dumps(value)))


class Office:
    """One application for all cells. `cells` has the road of each cell by its name, and `rules` its rules by their place."""

    def __init__(
        self, root: Path, outside: Outside, stack: ExitStack, cells: Mapping[str, str], rules
    ) -> None:
        self.folder, self.home, self._log = root / "app", root / "home", root / "worker.log"
        self.outside, self._stack, self._cells, self._rules = outside, stack, cells, rules
        self.unruled: set[str] = set()  # The cells whose rules the policy has refused.
        self._keys: dict[str, str] = {}
        self._requests: list[Future] = []
        self.offers = {name: f"o{number}" for number, name in enumerate(self.names("purchase", "x402"))}
        shutil.copytree(Path(__file__).parent / "acts_app", self.folder)
        (root / "cells.json").write_text(json.dumps({road: self.names(road) for road in ROADS}))
        self.home.mkdir(mode=0o700)
        self._write_settings()
        for name in self.names("transaction"):
            outside.open_database(name)
        self.plan("office", set(cells), has_rules=False)
        stack.callback(self._stop)
        self.start()
        self._load_first_policy()
        if self.offers:
            self._open_market()

    def names(self, *roads: str) -> list[str]:
        return [name for name, road in self._cells.items() if road in roads]

    # The process

    def start(self) -> None:
        with self._log.open("a") as log:
            self._worker = subprocess.Popen(
                [WARM_PYTHON, "-B", "worker.py"],
                cwd=self.folder,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        assert self._worker.stdout.readline() == "ready\n", self.log()
        self.platform = aip.connect(self.home)

    def _stop(self) -> None:
        self._worker.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            self._worker.wait(PATIENCE_S)
        self.kill()

    def kill(self) -> None:
        """End the application by SIGKILL."""
        with self._worker:
            self._worker.kill()
        self._break_requests()
        if platform := vars(self).pop("platform", None):
            platform.close()

    def redeclare(self) -> None:
        (self.folder / "edition.py").write_text("IS_REDECLARED = True\n")

    def log(self) -> str:
        return self._log.read_text()

    # Plans and settings

    def plan(self, title: str, names: set[str], has_rules: bool = True, **keys: object) -> Path:
        """Write a plan with the agents and rules that the cells `names` need."""
        roads = {self._cells[name] for name in names}
        connectors = sorted(names.intersection(self.names("connector")))
        plan = {
            "apiVersion": "aip/v3",
            "kind": "Plan",
            "metadata": {"name": title.replace("_", "-")},
            "untrusted": "allow",
            "agents": {"clerk": {"use": "acting:Clerk", "effects": connectors}},
        }
        if len(names) == 1 and (once_per := self._once_per("framework", names)):
            plan["agents"]["clerk"]["once_per"] = once_per
        if "capability" in roads:
            plan["agents"]["till"] = {"use": "acting:Till"}
        for name in sorted(names.intersection(self.names("purchase"))):
            config = {"offer": f"{SELLER}/{self.offers[name]}", "price_max": PRICE_USD}
            plan["agents"][self.offers[name]] = {"use": "aip.offers:Offer", "config": config}
        if roads & {"listed_mcp", "unlisted_mcp"}:
            plan["tools"] = {"bank": self.tool_server()}
        if roads == {"spend"}:
            plan["limits"] = {"budget": {"tokens": 1_000}}
        if "framework" in roads:
            prices = {"input": 1, "output": 1}
            plan["models"] = {
                "writer": {"base_url": f"{self.outside.url}/v1", "model": "gpt-4o", "prices": prices}
            }
        if has_rules and (rules := self._rules_of("plan", names)):
            plan["rules"] = self._write(f"{title}.rules.yaml", rules).name
        return self._write(f"{title}.yaml", plan | keys)

    def tool_server(self) -> dict:
        tools = {"allow": ["*"], "effects": self.names("listed_mcp")}
        if once_per := self._once_per("listed_mcp", self._cells):
            tools["once_per"] = once_per
        return {"url": self._tools_url, "concurrency": 64, "timeout": "10m", "start_timeout": "55s", **tools}

    def _once_per(self, road: str, names) -> dict[str, str]:
        return {name: "order" for name in self.names(road) if name in names and "_once_" in name}

    def rules_file(self, title: str, rule: dict) -> str:
        """Write one rule, and return the file's name for a plan's `rules`."""
        return self._write(
            f"{title}.rules.yaml", {"runtime_tools": [rule["capability"]], "rules": [rule]}
        ).name

    @cached_property
    def _tools_url(self) -> str:
        """Start one MCP server for all runs, each of which would otherwise start its own."""
        with socket.create_server((HOST, 0)) as port:
            command = [sys.executable, "-B", "bank_server.py", str(port.fileno())]
            server = self._stack.enter_context(
                subprocess.Popen(command, cwd=self.folder, pass_fds=[port.fileno()])
            )
            self._stack.callback(server.kill)
            return f"http://{HOST}:{port.getsockname()[1]}/mcp"

    def _rules_of(self, place: str, names) -> dict:
        rules = [rule for name in sorted(names) for rule in self._rules.get((place, name), ())]
        return (
            {"runtime_tools": sorted({rule["capability"] for rule in rules}), "rules": rules} if rules else {}
        )

    def _write(self, name: str, content: dict) -> Path:
        (path := self.folder / name).write_text(json.dumps(content))
        return path

    def _write_settings(self) -> None:
        branches = [
            self.outside.branch_url(name) for name in self.names("connector") if "certainly_fails" in name
        ]
        allow = [{"url": f"{url}/pay", "methods": ["POST"]} for url in (self.outside.url, *branches)]
        connector = {"connector": "http", "allow": allow, "private": ["127.0.0.1/32"], "timeout_s": 600}
        connectors = dict.fromkeys(self.names("connector"), connector)
        (self.home / "effects.yaml").write_text(json.dumps({"connectors": connectors}))
        payments = PAYMENTS | {"facilitator": self.outside.facilitator.url}
        limits = {"strangers_per_s": 10_000, "all_strangers_per_s": 10_000}
        (self.home / "gateway.yaml").write_text(json.dumps({"payments": payments, "limits": limits}))

    def _load_first_policy(self) -> None:
        """Load the policy's rules. If those of one road are invalid, leave them out, so that only its cells fail."""
        for road in None, *ROADS:
            self.unruled = {name for name in self.names(road) if self._rules.get(("policy", name))}
            if self._has_loaded_policy():
                return
        raise AssertionError("the policy is invalid")

    def add_to_policy(self, rules: Mapping[str, list[dict]]) -> None:
        self._rules |= {("policy", name): added for name, added in rules.items()}
        assert self._has_loaded_policy()

    def _has_loaded_policy(self) -> bool:
        policy = self._rules_of("policy", self._cells.keys() - self.unruled)
        (path := self.folder.parent / "policy.yaml").write_text(json.dumps(policy))
        return not policy or self.command("policy", "reload", str(path), may_fail=True) is not None

    def _open_market(self) -> None:
        """Deploy the seller in its own project, as the gateway does for a deploy key, and offer its capabilities."""
        self.command("project", "create", SELLER)
        keys = {"agents": {"seller": {"use": "acting:Seller"}}}
        platform = self.platform
        spec = platform._spec_of(
            self.plan("market", set(), **keys),
            {},
            "user:sam",
            project=SELLER,
            submitter=Submitter("user:sam", "operator"),
            trusted=lambda *asked: platform.get(platform.orchestrator.inspect(*asked, False)),
        )
        run = platform.submit_spec(spec)
        until(lambda: platform.run(run)["state"] == "serving")
        for name, offer in self.offers.items():
            sold, buyer = (name, "anyone") if self._cells[name] == "x402" else ("deliver", "default")
            terms = "--price", str(PRICE_USD), "--to", buyer
            self.command("project", "offer", SELLER, offer, f"seller.{sold}", *terms)
        self.command("bank", "deposit", "default", "10")

    # Clients

    def command(self, *words: str, may_fail: bool = False):
        """Run a command of `aip`, and return its output as JSON, or None if it has failed."""
        done = CliRunner().invoke(command_line, [*words, "-o", "json"], obj=Session(home=self.platform.home))
        assert may_fail or done.exit_code == 0, done.output
        return json.loads(done.stdout) if done.exit_code == 0 else None

    @cached_property
    def _gateway(self):
        """The gateway's application in a thread of this process, and a client of it. It joins the platform after each crash."""
        import httpx2
        from starlette.testclient import TestClient

        from aip.gateway.on_demand import OnDemand

        app = OnDemand(self.platform.home)
        portal = self._stack.enter_context(TestClient(app)).portal
        self._stack.callback(self._break_requests)
        return portal, httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://localhost")

    def post(self, path: str, body: dict, headers: dict[str, str] | None = None) -> Future:
        """Send a request to the gateway. A crash of the platform cancels the future, as it would break a connection."""
        portal, client = self._gateway
        self._requests.append(portal.start_task_soon(partial(client.post, path, json=body, headers=headers)))
        return self._requests[-1]

    def _break_requests(self) -> None:
        while self._requests:
            self._requests.pop().cancel()

    def login(self, person: str) -> dict[str, str]:
        if person not in self._keys:
            self._keys[person] = self.command("project", "key", "default", "--for", person)["key"]
        return {"Authorization": f"Bearer {self._keys[person]}"}

    def audited(self, name: str) -> list[str]:
        """Return the kinds of the audit entries on the acts of a cell."""
        entries = self.command("audit", "query", "--kind", "effect.", "--kind", "bank.sale", "-n", "100000")
        marks = name, f"{SELLER}/{self.offers.get(name)}"
        kinds = [entry["kind"] for entry in entries if any(mentions(entry, mark) for mark in marks)]
        return [kind for kind in kinds if kind != "effect.connectors"]


@contextmanager
def opened(root: Path, cells: Mapping[str, str], rules: dict) -> Iterator[Office]:
    with ExitStack() as stack:
        outside = stack.enter_context(outside_world(root / "ledger"))
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("AIP_HOME", str(root / "home"))
        patch.setenv("ACTS_OUTSIDE", outside.url)
        patch.setenv("ACTS_CELLS", str(root / "cells.json"))
        yield Office(root, outside, stack, cells, rules)
