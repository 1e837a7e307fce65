"""The shop in which scenarios are played: an application in a process of its own, its ledger, and the carriers of requests."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from act_office import mentions
from order_scenarios import KINDS, Order
from warm_python import WARM_PYTHON

import aip
from aip.errors import UsageError

CALL_S = 120


class Shop:
    def __init__(self, root: Path, model_url: str) -> None:
        self._folder, self._home, self._outside = root / "app", root / "home", root / "outside"
        self._log, self._clients = root / "worker.log", ThreadPoolExecutor(64)
        shutil.copytree(Path(__file__).parent / "orders_app", self._folder)
        self._outside.mkdir()
        (self._outside / "ledger").touch()
        self._write_plans(model_url)
        self.calls: list[tuple[Order, Future]] = []
        self.messages: list[tuple[Order, str]] = []
        self.runs: list[tuple[Order, str]] = []
        self.requests = self.kills = 0

    def _write_plans(self, model_url: str) -> None:
        rules = {"runtime_tools": ["pay_bonus"], "rules": [{"capability": "pay_bonus", "then": "approval"}]}
        (self._folder / "rules.yaml").write_text(json.dumps(rules))
        agents = {name: {"use": f"shop:{name.title()}"} for name in ("till", "account", "relay")}
        for kind, about in KINDS.items():
            tools = ["relay.durable" if about.is_booked else f"till.{kind}"]
            agents[f"desk_{kind}"] = {
                "use": "aip.models:LLMAgent",
                "config": {"model": "writer", "tools": tools},
            }
        model = {"base_url": f"{model_url}/v1", "model": "gpt-4o", "prices": {"input": 1, "output": 1}}
        self._write_plan("shop", agents=agents, models={"writer": model})

    def _write_plan(self, name: str, **keys: object) -> Path:
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "untrusted": "allow"}
        (path := self._folder / f"{name}.yaml").write_text(json.dumps(plan | {"rules": "rules.yaml", **keys}))
        return path

    # The process

    def start(self) -> None:
        with self._log.open("a") as log:
            self._worker = subprocess.Popen(
                [WARM_PYTHON, "-B", "worker.py"],
                cwd=self._folder,
                env=os.environ | {"AIP_HOME": str(self._home)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        assert self._worker.stdout.readline() == "ready\n", self._log.read_text()
        self.platform = aip.connect(self._home)

    def stop(self) -> None:
        """End the application by SIGKILL. The clients whose calls it cuts off do not ask again."""
        with self._worker:
            self._worker.kill()
        if platform := vars(self).pop("platform", None):
            platform.close()

    def restart(self, *, has_new_code: bool = False) -> None:
        self.stop()
        self.kills += 1
        if has_new_code:
            source = self._folder / "shop.py"
            source.write_text(re.sub(r"EDITION = \d+", f"EDITION = {self.kills}", source.read_text()))
        self.start()

    # The outside world

    def ledger(self, order: Order) -> list[list]:
        """Return the order's payments, each with its id, amount and receipt."""
        rows = map(json.loads, (self._outside / "ledger").read_text().splitlines())
        return [row for row in rows if row[0] == order.id]

    def set_fault(self, order: Order, fault: str) -> None:
        (self._outside / f"{order.id}.{fault}").touch()

    def clear_faults(self) -> None:
        for fault in self._outside.glob("*.*"):
            fault.unlink(missing_ok=True)

    def interrupted(self) -> str:
        """Return the id of an order whose work has reached the point of its fault, or ""."""
        for mark in self._outside.glob("*-reached"):
            mark.unlink()
            return mark.name.removesuffix("-reached")
        return ""

    # Carriers

    def ask(self, carrier: str, order: Order, usd: int) -> None:
        self.requests += 1
        arguments = {"order": order.id, "usd": usd}
        target = f"account/{order.account}" if order.account else "till"
        address = f"shop.{target}" if order.account else "shop.till/any"
        relayed = arguments | {"target": target, "kind": order.kind}
        match carrier:
            case "call":
                self._call(order, address, order.kind, arguments)
            case "keyed call":  # Two such calls for one order are one piece of work.
                self._call(order, address, order.kind, arguments, f"{order.id}-{usd}")
            case "agent in a call":
                self._call(order, "shop.relay/any", ("plain", "durable")[self.requests % 2], relayed)
            case "message":
                self._send(order, address, order.kind, arguments)
            case "timer" | "agent" | "durable agent":
                capability = {"timer": "timer", "agent": "plain", "durable agent": "durable"}[carrier]
                self._send(order, f"shop.relay/r{self.requests}", capability, relayed)
            case "model":
                prompt = json.dumps([relayed if order.account else arguments])
                self._send(order, f"shop.desk_{order.kind}/d{self.requests}", "ask", {"prompt": prompt})
            case "batch" if order.account:
                self._submit(order, "Relay", "durable", relayed | {"target": address})
            case "batch":
                self._submit(order, "Till", order.kind, arguments)

    def repeat(self, order: Order, key: str) -> None:
        """Repeat a call under its idempotency key. The request for the amount that was not asked for is refused."""
        for usd in order.amounts:
            self._call(
                order, f"shop.account/{order.account}", order.kind, {"order": order.id, "usd": usd}, key
            )

    def _call(self, order: Order, address: str, capability: str, arguments: dict, key: str = "") -> None:
        call = self.platform.call
        answer = self._clients.submit(
            call, address, capability, arguments, timeout_s=CALL_S, idempotency_key=key
        )
        self.calls.append((order, answer))

    def _send(self, order: Order, address: str, capability: str, arguments: dict) -> None:
        self.messages.append((order, self.platform.send(address, arguments, capability)))

    def _submit(self, order: Order, kind: str, capability: str, arguments: dict) -> None:
        """Start a run in which two replicas ask for the order at the same time."""
        task = {"agent": kind.lower(), "capability": capability, "for_each": [1, 2], "with": arguments}
        agents = {kind.lower(): {"use": f"shop:{kind}", "replicas": 2}}
        plan = self._write_plan(
            "batch", agents=agents, tasks={"pay": task}, outputs={"pay": "${{ tasks.pay.output }}"}
        )
        self.runs.append((order, self.platform.submit(plan, {})))

    def open_messages(self) -> list[dict]:
        """Return the messages that have not ended. Timers and waiting calls have become such messages too."""
        return [
            self.platform.message(row["message"]) for row in self.platform.messages() if not row["ended_at"]
        ]

    def cancel(self, order: Order, choose: Callable[[], bool]) -> list[str]:
        """Cancel those of the order's messages and runs that `choose` picks, and return their ids."""
        messages = [view["message"] for view in self.open_messages() if mentions(view["arguments"], order.id)]
        runs, cancelled = [id for of, id in self.runs if of == order], []
        for cancel, ids in (self.platform.cancel_message, messages), (self.platform.cancel, runs):
            for id in (id for id in ids if choose()):
                with suppress(UsageError):  # The work has ended.
                    cancel(id)
                    cancelled.append(id)
        return cancelled
