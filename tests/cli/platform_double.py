"""A platform in memory behind the names that the command line uses: runs are scripts of views, acts are written down."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import msgspec

from aip.actors.clients.audit import AuditClient
from aip.actors.clients.bank import BankClient
from aip.actors.clients.broker import BrokerClient
from aip.actors.clients.effects import EffectsClient
from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.clients.shard import ShardClient
from aip.client.api.platform import PlatformAPI
from aip.client.interface import OnQuestion
from aip.errors import AIPError, NotFound, PlatformUnavailable, UsageError
from aip.runtime.guard.question import Question
from aip.runtime.stranded import not_stranded
from aip.storage.settings import Home
from aip.telemetry.metrics import Measure

Json = dict[str, Any]
T0 = 1_800_000_000.0


def task(state: str = "pending", **more: Any) -> Json:
    return {
        "state": state,
        "generation": 1,
        "agent": "reader",
        "capability": "read",
        "attempts": 0,
        "started_at_s": None,
        "finished_at_s": None,
        "error": None,
        "position": "plan.yaml:9:3",
    } | more


def run_view(
    run: str = "r-1", state: str = "running", tasks: Mapping[str, Json] | None = None, **more: Any
) -> Json:
    ended = state in ("succeeded", "failed", "cancelled", "killed")
    return {
        "run": run,
        "plan": "market-report",
        "state": state,
        "reason": "",
        "error": None,
        "submitted_by": "ada",
        "accepted_at_s": T0,
        "finished_at_s": T0 + 42 if ended else None,
        "in_flight": 0,
        "tasks": dict(tasks or {}),
        "gates": [],
        "critical_path": [],
        "spend": {"spent": {}, "reserved": {}, "limits": {}},
        "efficiency": None,
        "stale_reports": 0,
    } | more


def failed(code: str = "agent.failed", message: str = "ValueError: no page", **details: Any) -> Json:
    return {"code": code, "message": message, "retryable": True, "hint": "", "details": details}


CLIENTS: dict[str, Any] = {
    "audit": AuditClient,
    "bank": BankClient,
    "broker": BrokerClient,
    "effects": EffectsClient,
    "orchestrator": OrchestratorClient,
    "shard": ShardClient,
}


class AskingPeers:
    """The peers of a double's clients."""

    def __init__(self, double: Double) -> None:
        self._double = double

    async def request(self, name: str, method: str, payload: bytes, timeout_s: float = 0.0) -> bytes:
        return msgspec.msgpack.encode(self._double.ask(name, method, **msgspec.msgpack.decode(payload)))

    request_with_retry = request

    def is_connected(self, name: str) -> bool:
        return False


class Double:
    """Both the client of a session and the platform that it connects to. `up` says whether one runs."""

    def __init__(self, *, up: bool = True) -> None:
        self.up = up
        self.started: list[Json] = []
        self.acts: list[tuple[Any, ...]] = []
        self.sent: dict[str, Json] = {}  # Messages by their ids.
        self.waiting: list[Json] = []  # Rows of `approvals`.
        self.views: dict[str, list[Json]] = {}
        self.next_views: list[Json] = [run_view("r-new", "succeeded")]
        self.log: list[Json] = []
        self.details: Json = {}  # Of every task.
        self.journal: list[Json] = []
        self.manifests: dict[str, Json] = {}
        self.on_watch: Callable[[int], None] = lambda _: None
        self.error: Exception | None = None
        self.watched = 0
        self.trials: list[Json] = []  # The next answers on a version on trial.
        self.answer: Any = "hello, Ada"
        self.question: Question | None = None  # An agent asks it, and answers with what it is told.
        self.written: dict[str, str] = {}

    # Client

    def connect(
        self,
        home: Home | None = None,
        *,
        start: bool = False,
        on_progress: Callable[[str], None] | None = None,
        **options: Any,
    ) -> Double:
        if not self.up:
            if not start:
                raise PlatformUnavailable("no platform is running")
            if on_progress:
                on_progress("starting Ray")
            self.started.append(options)
            self.up = True
        return self

    def stored_runs(self, home: Home) -> Double:
        return self

    def inspect_code(self, folder: Path, entries: Sequence[str], setup: object = None) -> Mapping[str, Json]:
        self.acts.append(("inspect", list(entries)))
        return {entry: self.manifests[entry] for entry in entries}

    def inspect_contained(self, folder: Path, entries: Sequence[str], image: str = "") -> Mapping[str, Json]:
        self.acts.append(("inspect in a sandbox", list(entries), *([image] if image else [])))
        return {entry: self.manifests[entry] for entry in entries}

    # PlatformAPI

    def ask(self, name: str, method: str, timeout_s: float = 30.0, /, **arguments: Any) -> Any:
        """Every request of the clients below arrives here, decoded."""
        raise PlatformUnavailable(f"{name} does not answer {method}")

    def get(self, request: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run(request)

    def __getattr__(self, name: str) -> Any:
        if name not in CLIENTS:
            raise AttributeError(name)
        return CLIENTS[name](AskingPeers(self))

    def close(self) -> None:
        self.acts.append(("close",))

    def answers(self) -> bool:
        return self.up

    def status(self) -> Json:
        return {
            "platform_id": "p-1",
            "address": "127.0.0.1:6379",
            "since_s": 60.0,
            "tree": {
                "name": "root",
                "state": "up",
                "pid": 11,
                "restarts": 0,
                "children": [{"name": "registry", "state": "up", "pid": 12, "restarts": 1, "children": []}],
            },
            "processes": [{"role": "head", "pid": 10, "rss_bytes": 100 * 2**20, "cpu_s": 1.5}],
            "agents": 3,
            "runs": {"running": 1},
            "kill_orders": [{"target": "greeter/ada", "by": "ada", "reason": "nonsense"}],
            "idle_stop_s": 1800.0,
            "checks": ["kill", "budget"],
        }

    def submit(
        self,
        plan_path: Path,
        inputs: Json,
        *,
        idempotency_key: str = "",
        by: str = "",
        rank_by: str = "measured",
        update: bool = False,
        force: bool = False,
    ) -> str:
        if self.error:
            raise self.error
        self.acts.append(("update" if update else "submit", plan_path.name, inputs, idempotency_key))
        run_id = str(self.next_views[0]["run"])
        self.views[run_id] = self.next_views
        return run_id

    def run(self, run_id: str) -> Json:
        if run_id not in self.views:
            raise NotFound(f"no run {run_id}")
        return deepcopy(self.views[run_id][-1])

    def runs(self) -> list[Json]:
        return [deepcopy(views[-1]) for views in self.views.values()]

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[Json]:
        return iter(self.journal[after:])

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[Json]:
        return (entry for entry in self.log if task is None or entry.get("task") == task)

    def files(self, run_id: str) -> dict[str, str]:
        return self.written

    def task(self, run_id: str, task: str, unit: int | None = None) -> Json:
        return {"task": task, "unit": unit or 0, **self.details}

    def watch(self, run_id: str) -> Iterator[Json]:
        self.watched += 1
        self.on_watch(self.watched)
        yield from (deepcopy(view) for view in self.views[run_id])

    def cancel(self, run_id: str, reason: str = "", by: str = "") -> None:
        self.acts.append(("cancel", run_id, reason))
        self.views[run_id] = [run_view(run_id, "cancelled", reason=reason)]

    def pause(self, run_id: str, by: str = "") -> None:
        self.acts.append(("pause", run_id))

    def resume(
        self,
        run_id: str,
        budget: dict[str, int] | None = None,
        by: str = "",
        *,
        current_code: bool = False,
    ) -> None:
        self.acts.append(("resume", run_id, budget, *["current code"] * current_code))

    def decide(
        self, run_id: str, task: str, approve: bool, by: str = "", comment: str = "", *, answer: Any = None
    ) -> None:
        self.acts.append(("decide", run_id, task, approve, comment, *([] if answer is None else [answer])))

    def inbox(self, **options: Any) -> list[Any]:
        return []

    def approvals(
        self,
        *,
        all: bool = False,
        failed: bool = False,
        kinds: Any = (),
        agent: str = "",
        id: str = "",
        limit: int | None = None,
    ) -> list[Json]:
        return [row for row in self.waiting if all or row["mine"]][:limit]

    def decide_restored(self, action: str, ids: Any = (), *, all: bool = False, comment: str = "") -> Json:
        raise UsageError("no work is held")

    def decide_approval(
        self,
        id: str,
        approve: bool = True,
        *,
        comment: str = "",
        answer: Any = None,
        arguments: Any = None,
        totals: Any = None,
    ) -> Json:
        self.acts.append(("decide_approval", id, approve, comment, answer))
        return {
            "id": id,
            "decision": "denied" if not approve else "approved" if answer is None else "answered",
        }

    as_user = PlatformAPI.as_user
    in_transaction = PlatformAPI.in_transaction
    rehearse = PlatformAPI.rehearse

    def rehearsal_cases(self, run_id: str) -> list[Json]:
        raise UsageError(f"{run_id} is not a rehearsal")

    def resolve_effect(self, id: str, happened: bool, result: Any = None, *, comment: str = "") -> Json:
        self.acts.append(("resolve", id, happened, result))
        return {"id": id, "happened": happened, "continues": []}

    def stranded_work(self, *, kinds: Sequence[str] = (), agent: str = "") -> list[Json]:
        return []

    def continue_work(self, id: str) -> Json:
        raise not_stranded(id)

    def dismiss_work(self, id: str) -> Json:
        raise not_stranded(id)

    def roll_back_update(self, id: str) -> Json:
        raise not_stranded(id)

    def clear_label(
        self, address: str, label: str = "untrusted", *, reason: str = "", dry_run: bool = False
    ) -> bool:
        raise NotFound(f"no service {address!r} is running")

    def forget_service(self, service: str, *, project: str = "", dry_run: bool = False) -> int:
        raise NotFound(f"no service {service!r} has left states")

    def retry_effects(self, run_id: str, task: str, *, all: bool = False, fresh: bool = False) -> Json:
        return {"effects": [], "total": 0, "why_not_kept": ""}

    def retry(
        self,
        run_id: str,
        task: str,
        by: str = "",
        *,
        all: bool = False,
        current_code: bool = False,
        fresh: bool = False,
        keep: bool = False,
        items: list[int] | None = None,
        dry_run: bool = False,
    ) -> Json:
        if dry_run:
            return self.retry_effects(run_id, task, all=all, fresh=fresh)
        flags = {"all": all, "fresh": fresh, "keep": keep, "current code": current_code}
        self.acts.append(("retry", run_id, task, *(name for name, is_set in flags.items() if is_set)))
        return {"effects": [], "total": 0, "why_not_kept": ""}

    def agents(self, run: str | None = None) -> list[Json]:
        found = [
            {
                "address": "greeter/ada",
                "state": "active",
                "cell": "c-1",
                "incarnation": 2,
                "mailbox": 0,
                "run": "r-1",
            },
            {
                "address": "greeter/bob",
                "state": "active",
                "cell": "c-1",
                "incarnation": 1,
                "mailbox": 4,
                "run": "",
            },
        ]
        return [one for one in found if run is None or one["run"] == run]

    def agent(self, address: str) -> Json:
        kind, _, key = address.partition("/")
        return {"address": f"{kind}@3f2a9c01d2e4/{key}", "state": "active", "capabilities": ["greet"]}

    def call(
        self,
        target: str,
        capability: str,
        arguments: Json | None = None,
        *,
        timeout_s: float = 60.0,
        idempotency_key: str = "",
        answers: Mapping[str, Any] | None = None,
        on_question: OnQuestion | None = None,
        result_type: Any = None,
    ) -> Any:
        if self.error:
            raise self.error
        self.acts.append(("call", target, capability, arguments, timeout_s))
        if self.question is not None:
            assert on_question is not None
            return on_question(self.question)
        return self.answer

    result = PlatformAPI.result

    def stream(
        self,
        target: str,
        capability: str,
        arguments: Json | None = None,
        *,
        timeout_s: float = 60.0,
        idempotency_key: str = "",
        answers: Mapping[str, Any] | None = None,
        on_question: OnQuestion | None = None,
        result_type: Any = None,
    ) -> Generator[Any]:
        self.acts.append(("stream", target, capability, arguments, timeout_s))
        yield from self.answer

    def send_event(self, name: str, data: Any = None, *, idempotency_key: str = "") -> str:
        self.acts.append(("send_event", name, data, idempotency_key))
        return "m-1"

    def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        idempotency_key: str = "",
        priority: str = "",
    ) -> str:
        self.acts.append(("send", target, message, capability, idempotency_key))
        return "m-1"

    def send_all(self, messages: Iterable[Mapping[str, Any]]) -> list[str | AIPError]:
        return [self.send(**message) for message in messages]

    def messages(
        self,
        state: str = "",
        *,
        agent: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        limit: int = 1_000,
        before: str = "",
    ) -> list[Json]:
        return [one for one in self.sent.values() if state in ("", one["state"])]

    def message(self, id: str) -> Json:
        return self.sent[id]

    def cancel_message(self, id: str) -> Json:
        return self._change_message("cancel", id)

    def retry_message(self, id: str, *, fresh: bool = False) -> Json:
        return self._change_message("retry", id, *["fresh"] * fresh)

    def failed_messages(
        self, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> list[Json]:
        return []

    def retry_messages(
        self, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> Json:
        self.acts.append(("retry", cause, agent, since_s, until_s))
        return {"retried": 2, "woken": 0, "left": len(self.sent), "problem": "no room"}

    def dismiss_messages(
        self, id: str = "", *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> int:
        return 0

    def answer_message(self, id: str, answers: Mapping[str, Any]) -> Json:
        return self._change_message("answer", id, answers)

    def take_messages(self, queue: str, count: int = 1, lease_s: float = 60.0) -> list[Json]:
        self.acts.append(("take", queue, count, lease_s))
        return [
            {"message": "m-1", "lease": "1f", "until": 60.0, "sender": "client/user:ada", "content": "tea"}
        ]

    def settle_message(self, id: str, lease: str, error: str = "") -> Json:
        return self._change_message("settle", id, lease, error)

    def subscribe(self, topic: str, to: str, capability: str = "") -> Json:
        self.acts.append(("subscribe", topic, to, capability))
        return {"topic": topic, "to": to, "capability": capability, "by": "user:ada"}

    def unsubscribe(self, topic: str, to: str) -> None:
        self.acts.append(("unsubscribe", topic, to))

    def subscriptions(self, topic: str = "") -> list[Json]:
        return [self.subscribe(topic or "topic/news", "queue/orders")]

    def councils(self) -> list[Json]:
        return []

    def council(self, name: str) -> Json:
        raise NotFound(f"there is no council {name}")

    def council_vote(
        self, name: str, number: int, approve: bool, *, comment: str = "", member: str = "", by: str = ""
    ) -> Json:
        return self.council(name)

    def council_decision(self, name: str, number: int) -> Json:
        return self.council(name)

    def statement(self, project: str = "", since: float = 0.0, until: float = 0.0) -> Json:
        return {"account": f"project:{project}", "usd_micro": 0, "held": 0, "credit": 0, "lines": []}

    def _change_message(self, *act: Any) -> Json:
        self.acts.append(act)
        return self.sent[act[1]]

    def upgrade(self, folder: Path, entry: str, *, drain: bool, **options: Any) -> list[Json]:
        if self.error:
            raise self.error
        self.acts.append(("upgrade", folder, entry, drain, *options.items()))
        rows: list[Json] = self.answer
        return rows

    def trial(self, version: str) -> Json:
        return self.trials.pop(0)

    def metrics(self) -> dict[str, list[Measure]]:
        return {"node-0": [Measure("aip_agents", 3), Measure("aip_runs", 1, "running")]}

    def processes(self) -> list[Json]:
        return []

    def exporters(self) -> dict[str, str]:
        return {"node-0": "127.0.0.1:9000", "node-1": "10.0.0.2:9000"}

    def card(self, address: str) -> Json:
        return {"address": address}

    def find_agents(self, words: str = "", capability: str = "", limit: int = 10) -> list[Json]:
        self.acts.append(("find_agents", words, capability, limit))
        return FOUND

    def announce(self, card: Mapping[str, Any]) -> Json:
        self.acts.append(("announce", dict(card)))
        return {"agent": card["id"], "heartbeat_s": 30.0}

    def heartbeat(self, agent: str) -> Json:
        return {"agent": agent, "heartbeat_s": 30.0}

    def withdraw(self, agent: str) -> None:
        self.acts.append(("withdraw", agent))

    def outside_card(self, agent: str) -> Json:
        return {"id": agent}

    def reputations(self) -> list[Json]:
        return REPUTATIONS

    def reputation(self, name: str) -> Json:
        found = next((one for one in REPUTATIONS if one["agent"].startswith(f"{name}@")), None)
        if found is None:
            raise NotFound(f"no agent type {name!r} is deployed")
        against = [{"run": "r-1", "at_s": T0, "person": "user:ada", "marks": {"quality": 0.25}}]
        return {**found, "against": against if found["score"] else []}

    def types(self, *, schemas: bool = False) -> list[Json]:
        new = {
            **GREETER["capabilities"],
            "recite": {"doc": "Recite.", "kind": "stream", "input": {}, "output": {}},
        }
        return [
            {
                "type": kind,
                "doc": GREETER["doc"],
                "capabilities": sorted(said),
                **({"schemas": said} if schemas else {}),
            }
            for kind, said in (("greeter@000000000000", {}), ("greeter@3f2a9c01d2e4", new))
        ]


FOUND: list[Json] = [
    {
        "agent": agent,
        "name": name,
        "description": "Reads invoices.",
        "capabilities": ["invoice.read"],
        "endpoints": {},
        "is_outside": name == "clerk/eve",
        "score": score,
        "factors": {"words": 0.8, "reputation": 0.5, "liveness": score / 0.4},
    }
    for agent, name, score in (("clerk/any", "clerk", 0.4), ("did:key:z6MkEve", "clerk/eve", 0.2))
]
GOOD = {"mean": 0.9, "lower": 0.8, "upper": 1.0, "observations": 12.0}
FAIR = {"mean": 0.6, "lower": 0.29, "upper": 0.91, "observations": 1.0}
REPUTATIONS: list[Json] = [
    {
        "agent": "greeter@3f2a9c01d2e4",
        "score": FAIR,
        "factors": {"reliability": GOOD, "quality": FAIR},
        "capabilities": ["greet"],
    },
    {
        "agent": "host@3f2a9c01d2e4",
        "score": GOOD,
        "factors": {"reliability": GOOD},
        "capabilities": ["greet", "seat"],
    },
    {"agent": "newcomer@3f2a9c01d2e4", "score": None, "factors": {}, "capabilities": ["greet"]},
]
GREETER: Json = {
    "type": "greeter",
    "doc": "Greets people.",
    "reentrant": False,
    "capabilities": {
        "greet": {
            "doc": "Greet one person.",
            "kind": "async",
            "input": {
                "type": "object",
                "properties": {"name": {"type": "string"}, "times": {"type": "integer", "default": 1}},
                "required": ["name"],
                "additionalProperties": False,
            },
            "output": {"type": "string"},
        }
    },
}


def one_json(text: str) -> Any:
    """The only JSON document in a text; anything beside it is an error."""
    return json.loads(text)
