"""Drives each road through the public interface, and reports in the same words how a piece of work has ended."""

import json
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from act_office import PATIENCE_S, SELLER, Office, mentions, until
from act_outside import DECLINED, PAYER
from simulation.roads import ROADS
from x402_facilitator import decoded, encoded

from aip.errors import AIPError, UsageError

TOOLS, NEVER = "tools.bank", "0 2 29 2 *"
UNDELIVERED = "undelivered."  # The codes of the errors after which a payer repeats its request.


@dataclass(frozen=True)
class End:
    """The state of work at rest: `done` with a result, `failed` with an error, or `approval` or `doubt` with an id."""

    state: str
    text: str


def failed(error: dict) -> End:
    return End("failed", f"{error['code']}: {error.get('message') or error.get('detail')}")


class Driver:
    """Acts for one cell, by any road that begins in an agent."""

    def __init__(self, office: Office, road: str, name: str) -> None:
        self.office, self.outside, self.road, self.name = office, office.outside, ROADS[road], name
        self.runs: list[str] = []
        self.plan_keys: dict = {}  # Further keys for the plans of the cell's runs.
        self.attempts = 1  # Those of each task. With one, only a test retries it.
        self._url, self._decided = "", set()

    @property
    def agent(self) -> str:
        """The agent that a call reaches the road at, or "" if the clerk's own code acts."""
        agents = {"capability": "till", "listed_mcp": TOOLS, "unlisted_mcp": TOOLS}
        return agents.get(self.road.name) or self.office.offers.get(self.name, "")

    # Steps of work

    def act(self, usd: object = 10, key: str = "", times: int = 1) -> dict:
        """Return a step that pays. A framework's model calls its tool `times` times."""
        where = {"road": self.road.name, "agent": self.agent, "url": self._url}
        return {"name": self.name, "usd": usd, "key": key, "times": times, **where}

    def pause(self, point: str) -> dict:
        return {"name": self.name, "point": point}

    def decline_next(self, fault: str = DECLINED) -> Callable[[], None]:
        """Let the next act fail without any change outside. Return a function that ends the fault."""
        if self.road.name != "connector" or fault != DECLINED:
            self.outside.faults[self.name] = fault
            return lambda: None
        # The status of a declined card is a connector's result. Its certain failure is a refused connection.
        self._url = f"{self.outside.branch_url(self.name)}/pay"
        return partial(self.outside.open_branch, self.name)

    def _request(self, usd: object, key: str) -> tuple[str, str, dict]:
        """Return the agent, capability and arguments of the shortest call that acts."""
        if self.agent:
            return self.agent, self.name, {"name": self.name, "usd": usd}
        return "clerk", "work", {"steps": [self.act(usd, key)]}

    # Ways to start work

    def start(self, *steps: dict, capability: str = "work") -> Run:
        """Start a run whose only task takes these steps."""
        return self._submit({"agent": "clerk", "capability": capability, "with": {"steps": steps}})

    def start_for_each(self, amounts: list[int], key: str) -> Run:
        agent, capability, arguments = self._request("${{ item }}", key)
        task = {"agent": agent, "capability": capability, "with": arguments, "idempotency_key": key}
        return self._submit(task | {"for_each": amounts, "max_parallel": 1})

    def _submit(self, task: dict) -> Run:
        plan = self.office.plan(self.name, {self.name}, **_only(task, self.attempts), **self.plan_keys)
        return self._follow(self.office.platform.submit(plan, {}))

    def _follow(self, run: str) -> Run:
        self.runs.append(run)
        return Run(self, run)

    def schedule(self, *keys: str) -> Callable[[str], Run]:
        """Serve a schedule for each key, whose runs pay under it. Return a function that starts such a run."""
        schedules = {}
        for key in keys:
            agent, capability, arguments = self._request(10, "")
            task = {
                "agent": agent,
                "capability": capability,
                "with": arguments,
                "idempotency_key": f"across-runs:{key}",
            }
            batch = self.office.plan(f"{self.name}_{key}", {self.name}, has_rules=False, **_only(task))
            schedules[key] = {"cron": NEVER, "plan": batch.name}
        service = self._service(schedules=schedules)
        return lambda key: self._follow(self.office.platform.run_schedule(f"{service}.{key}"))

    def send_redeclared(self) -> Message:
        """Send the service a message for a capability that the next release declares differently."""
        agent, capability, arguments = self._request(10, "")
        if self.road.name != "capability":
            agent, capability, arguments = "clerk", f"do_{self.name}", {"steps": [self.act()]}
        address, key = f"office.{agent}/{self.name}", self.name
        return Message(self, self.office.platform.send(address, arguments, capability, idempotency_key=key))

    def call(self, usd: int, key: str) -> End:
        """Act as a client of a service."""
        platform, service = self.office.platform, self._service()
        agent, capability, arguments = self._request(usd, key)
        target = f"{service}.{agent}/{self.name}"
        if agent == TOOLS:  # A service gives its tool server no short name, and lists it once it has started.
            platform.call(f"{service}.clerk/{self.name}", "start_tools", timeout_s=PATIENCE_S)
            target = next(row["address"] for row in platform.agents(self.runs[0]) if TOOLS in row["address"])
        try:
            return End(
                "done",
                platform.call(target, capability, arguments, idempotency_key=key, timeout_s=PATIENCE_S),
            )
        except AIPError as error:
            return failed({"code": error.code, "message": error.message})

    def _service(self, **keys: object) -> str:
        if not self.runs:
            plan = self.office.plan(self.name, {self.name}, **keys)
            self.runs.append(self.office.platform.submit(plan, {}))
            until(lambda: self.office.platform.run(self.runs[0])["state"] == "serving")
        return self.name.replace("_", "-")

    def call_as(self, person: str, usd: int, key: str) -> End:
        """Let the service's clerk act under a key for a person, who calls it through the gateway."""
        path = f"/v1/agents/office.clerk/{self.name}/work?timeout_s={PATIENCE_S}"
        steps = {"steps": [self.act(usd, key)]}
        return _answered(self.office.post(path, steps, self.office.login(person)).result())

    def relay(self, clerk: str) -> End:
        """Let a clerk make the shortest call that acts, without a key of its own. All clerks work under one client's key."""
        agent, capability, arguments = self._request(10, "")
        call = {
            "agent": agent if self.agent else f"clerk/{self.name}",
            "capability": capability,
            "arguments": arguments,
        }
        try:
            address = f"office.clerk/{self.name}-{clerk}"
            return End(
                "done",
                self.office.platform.call(
                    address, "relay", call, idempotency_key=self.name, timeout_s=PATIENCE_S
                ),
            )
        except AIPError as error:
            return failed({"code": error.code, "message": error.message})

    def chat(self, user: str, usd: int = 10) -> Turn:
        """Let an end user ask for the cell's act under its key, in a new conversation. One clerk does the work of all."""
        capability, arguments = self._keyed_work(usd)
        call = {"agent": f"clerk/{self.name}", "capability": capability, "arguments": arguments}
        chat = self.office.platform.as_user(user, app="shop").chat
        return Turn(self, chat.send(json.dumps(call), agent=f"{self._service()}.clerk")["turn"])

    def ask_as_operator(self) -> End:
        """Ask the clerk of `chat` for the same act."""
        address = f"{self._service()}.clerk/{self.name}"
        return End("done", self.office.platform.call(address, *self._keyed_work(10), timeout_s=PATIENCE_S))

    def _keyed_work(self, usd: int) -> tuple[str, dict]:
        if "_once_" in self.name or self.is_whole:
            return self._order(usd)
        return "work", {"steps": [self.act(usd, self.name)]}

    def once_more(self, key: str) -> Run:
        """Act in new work, under a key that outlasts it."""
        return self.start(self.act(key=f"across-runs:{key}"))

    # Business keys

    @property
    def is_whole(self) -> bool:
        """Whether the business key is on the durable capability around the act, and not on the act."""
        return "_whole_" in self.name

    @property
    def keyed(self) -> str:
        """The name of the act or capability that has the business key."""
        return f"do_{self.name}" if self.is_whole else self.name

    def order(self, usd: int = 10, suffix: str = "", pauses: bool = False) -> Run:
        """Start new work that pays the cell's order, or with a `suffix` another one."""
        capability, arguments = self._order(usd, suffix, pauses)
        return self._submit({"agent": "clerk", "capability": capability, "with": arguments})

    def _order(self, usd: int, suffix: str = "", pauses: bool = False) -> tuple[str, dict]:
        order = self.name + suffix
        steps = [self.act(usd) if self.is_whole else self.act(usd) | {"order": order}]
        if pauses:
            steps = [self.pause("restart"), self.pause("before"), *steps, self.pause("after")]
        return (self.keyed, {"steps": steps, "order": order}) if self.is_whole else ("work", {"steps": steps})

    def release(self) -> None:
        owners = {"capability": "till", "listed_mcp": "bank", "framework": "functions"}
        owner = "clerk" if self.is_whole else owners.get(self.road.name, "clerk")
        self.office.platform.release_business_key(f"{owner}.{self.keyed}", self.name)

    # Witnesses and decisions

    def paid(self) -> int:
        """Return the sum that has left: by the outside ledger, or for a spend by the budgets of the cell's runs."""
        if self.road.name != "spend":
            return sum(self.outside.paid(self.name))
        return sum(until(partial(self._spend, run))["spent"].get("tokens", 0) for run in self.runs)

    def _spend(self, run: str) -> dict | None:
        """Return a run's spending, unless a charge is still on its way from the agent."""
        spend = self.office.platform.run(run)["spend"]
        return None if spend["reserved"].get("tokens") else spend

    def charges(self) -> int | None:
        """Return the number of sales in the bank's books, if the road has any."""
        if self.name not in self.office.offers:
            return None
        lines, offer = (
            self.office.platform.statement(SELLER)["lines"],
            f"{SELLER}/{self.office.offers[self.name]}",
        )
        return sum(line["count"] for line in lines if line["purpose"] == offer)

    def waiting(self) -> End | None:
        return next(iter(self.all_waiting()), None)

    def all_waiting(self) -> list[End]:
        return [
            End(row["kind"], row["id"])
            for row in self.office.platform.approvals(all=True, kinds=("approval", "doubt"))
            if (row["run"] in self.runs or mentions(row, self.name)) and row["id"] not in self._decided
        ]

    def shown(self, doubt: End, usd: int) -> str:
        """Judge what a person reads of a doubt, while its work waits and after that has been cancelled."""
        platform = self.office.platform
        rows = platform.approvals(all=True, kinds=["doubt"], id=doubt.text)
        self.end_runs()
        until(lambda: platform.run(self.runs[0])["finished_at_s"])
        rows += platform.approvals(all=True, kinds=["doubt"], id=doubt.text)
        seen = [
            (
                row["run"],
                row["task"].partition(".")[0],
                (own := row["effect_arguments"] or {}).get("json", own),
            )
            for row in rows
        ]
        return "shown" if seen == [(self.runs[0], "pay", {"name": self.name, "usd": usd})] * 2 else str(seen)

    def approve(self, approval: End, is_approved: bool = True) -> None:
        self.office.platform.decide_approval(approval.text, is_approved)
        self._decided.add(approval.text)

    def resolve(self, doubt: End, has_happened: bool) -> None:
        result = {"status": 200, "body": "receipt 1"} if self.road.name == "connector" else "receipt 1"
        self.office.platform.resolve_effect(doubt.text, has_happened, result if has_happened else None)
        self._decided.add(doubt.text)

    def end_runs(self) -> None:
        for run in self.runs:
            if not self.office.platform.run(run).get("finished_at_s"):
                with suppress(UsageError):  # The run is ending by itself.
                    self.office.platform.cancel(run)


def _only(task: dict, attempts: int = 1) -> dict:
    """Return the keys of a plan that has this task alone."""
    return {
        "tasks": {"pay": task | {"retry": {"attempts": attempts}}},
        "outputs": {"pay": "${{ tasks.pay.output }}"},
    }


def _answered(response) -> End:
    body = response.json()
    if response.status_code != 200:
        return failed(body)
    return End("done", body["answer"] if isinstance(body, dict) else body)


@dataclass
class Run:
    driver: Driver
    id: str

    def end(self) -> End:
        return until(self.rest)

    def rest(self) -> End | None:
        platform = self.driver.office.platform
        view = platform.run(self.id)
        if view["state"] == "succeeded":
            result = platform.result(self.id)["pay"]
            return End(
                "done", result[-1] if isinstance(result, list) else result
            )  # A `for_each` gives a list.
        if view["finished_at_s"]:
            return failed(view["tasks"]["pay"]["error"] or view["error"])
        # A doubt is listed at once after a crash. Only a task that waits has shown that it does not act again.
        return self.driver.waiting() if view["gates"] else None

    def retry(self) -> None:
        self.driver.office.platform.retry(self.id, "pay")


@dataclass
class Message:
    driver: Driver
    id: str

    def end(self) -> End:
        return until(self.rest)

    def rest(self) -> End | None:
        view = self.driver.office.platform.message(self.id)
        if view["state"] == "done":
            return End("done", view["answer"])
        if view["waits"]:
            return self.driver.waiting()
        # After two failures the further tries are too far apart to wait for.
        return failed(view["error"]) if view["ended_at"] or view["failures"] > 1 else None


class Turn(Message):
    """A turn of a conversation, which answers with the text of an error that its work has met."""

    def rest(self) -> End | None:
        if (end := super().rest()) is None or end.state != "done":
            return end
        text = "".join(end.text)
        return End("done" if text.startswith("receipt") else "failed", text)


class Payer(Driver):
    """Acts for one cell as an anonymous client, which pays by x402. A key stands for one signed payment."""

    def __init__(self, office: Office, road: str, name: str) -> None:
        super().__init__(office, road, name)
        self._offer = f"{SELLER}/{office.offers[name]}"
        self._terms = decoded(self._post(0).result().headers["PAYMENT-REQUIRED"])
        self._payments: dict[str, str] = {}

    def _post(self, usd: int, headers: dict[str, str] | None = None) -> Future:
        return self.office.post(f"/v1/offers/{self._offer}", {"name": self.name, "usd": usd}, headers)

    def start(self, *steps: dict) -> Requests:
        return Requests(self, steps)

    def call(self, usd: int, key: str, version: str = "") -> End:
        if key not in self._payments:
            payment = PAYER.payload(self._terms, validBefore=2**32)
            self.outside.invoices[payment["payload"]["authorization"]["nonce"]] = self.name, usd
            self._payments[key] = encoded(payment)
        return _answered(self._post(usd, {"PAYMENT-SIGNATURE": self._payments[key]}).result())

    def waiting(self) -> End | None:
        doubts = [row["id"] for row in self.office.command("bank", "doubts") if row["offer"] == self._offer]
        return End("doubt", doubts[0]) if doubts else None

    def shown(self, doubt: End, usd: int) -> str:
        (row,) = (row for row in self.office.command("bank", "doubts") if row["id"] == doubt.text)
        return (
            "payment shown" if row["offer"] == self._offer and row["payer"] and row["usd_micro"] else str(row)
        )

    def resolve(self, doubt: End, has_happened: bool) -> None:
        def is_resolved() -> bool:
            # The bank refuses the decision in the moments in which it asks the facilitator again.
            self.office.command(
                "bank", "doubts", doubt.text, "--paid" if has_happened else "--unpaid", may_fail=True
            )
            return not self.waiting()

        until(is_resolved)


class Requests:
    """The paid calls of a payer, which it makes in a thread. It repeats a call that has no outcome, with the same payment."""

    def __init__(self, payer: Payer, steps: tuple[dict, ...]) -> None:
        self._payer, self._acts = payer, [step["usd"] for step in steps if "usd" in step]
        self._answered, self._last, self._was_cut_off = 0, End("failed", UNDELIVERED), False
        self._thread = threading.Thread(target=self._begin, daemon=True)
        self._thread.start()

    def _begin(self) -> None:
        try:
            self.retry()
            self._payer.outside.pause(self._payer.name, "after")
        except CancelledError, ConnectionAbortedError:
            self._was_cut_off = True

    def retry(self) -> None:
        for number in range(self._answered, len(self._acts)):
            self._last = self._payer.call(self._acts[number], str(number))
            if self._last.state != "done":
                return
            self._answered += 1

    def rest(self) -> End | None:
        return None if self._thread.is_alive() else self._last

    def end(self) -> End:
        until(self.rest)
        if self._was_cut_off and self._answered:
            # A payment that has its answer is refused, unless the crash has lost the note of that answer (P5).
            again = self._payer.call(self._acts[0], "0")
            return self._last if "payment was used" in again.text else again
        if self._last.text.startswith(UNDELIVERED):
            self.retry()
        return (self._last.text.startswith(UNDELIVERED) and self._payer.waiting()) or self._last


def driver_of(office: Office, road: str, name: str) -> Driver:
    return (Payer if road == "x402" else Driver)(office, road, name)
