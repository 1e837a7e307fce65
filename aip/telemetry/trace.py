"""Builds the trace of a run, a tree of causes and effects, from the run's journal and the audit log.

    run ─ task (one node for each generation) ─ attempt ─ message ─ message …
                │                                 └─ effect, refusal, note
                └─ gate

The trace has two sources, both plain JSON:

    source                content
    the run's journal     runs, tasks, attempts, gates, spending; complete, since the journal holds the run's whole state
    the audit log         an entry for each effect and refusal; for admitted messages, just a count and a hash per batch

So successful messages are missing from the tree, unless the audit log also has `messages` entries (see below).
`Trace.messages_recorded` says whether it has any.

No parent is guessed. An audit entry names an agent and a time. The entry goes below the attempt that this agent was running at
that time. If several attempts of one task match, the entry goes below that task. Otherwise it goes below the run, with
`attributed: false`.

    audit entry         becomes                          placed below
    effect.begun        an open effect                   the attempt that its idempotency key names; else by agent and time
    effect.done         the outcome of that effect       -
    effect.failed       the outcome of that effect       -
    effect.kept         that effect's outcome: queued      - (a note if the effect never began)
    effect.refused      a refusal                        the attempt found by agent and time
    message.refused     a refusal                        the attempt found by sender and time; else by recipient
    messages            a message for each row           the message that caused it; else its attempt
    note.team.spent     the cost of a message            - (set on the message that a team's member has answered)
    anything else       a note                           the attempt found by agent and time

A `messages` entry lists finished calls of one run: `{"run": RUN, "rows": [[…], …]}`. Each row is a `MessageRow`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from ..runtime.transcripts.trace_context import WAIT_CODES

Json = Mapping[str, Any]

OPEN = "open"
NODES_MAX = 200_000  # No display or tracing backend handles more. Further nodes are only counted.

_REPLICA = re.compile(r"(?P<agent>.+?)\.(?P<replica>\d+)(?=\.|\Z)")


@dataclass(slots=True)
class Node:
    """An event of a run, with the events that it caused. `id` is unique within the run, and stable when the trace is rebuilt."""

    kind: str  # run, task, attempt, gate, message, effect, refusal, note
    id: str
    name: str
    started_at_s: float
    ended_at_s: float | None = None
    outcome: str = OPEN
    error: Json | None = None
    facts: dict[str, Any] = field(default_factory=dict)
    children: list[Node] = field(default_factory=list)

    def end(self, at_s: float, outcome: str, error: Json | None = None) -> None:
        self.ended_at_s = at_s
        self.outcome = outcome
        self.error = error

    def covers(self, at_s: float) -> bool:
        return self.started_at_s <= at_s and (self.ended_at_s is None or at_s <= self.ended_at_s)

    def walk(self) -> Iterator[Node]:
        """Yield this node and all its descendants, parents first."""
        yield self
        for child in self.children:
            yield from child.walk()

    def to_json(self) -> dict[str, Any]:
        plain = {
            "kind": self.kind,
            "id": self.id,
            "name": self.name,
            "started_at_s": self.started_at_s,
            "ended_at_s": self.ended_at_s,
            "outcome": self.outcome,
            **({"error": dict(self.error)} if self.error else {}),
            **self.facts,
        }
        return {**plain, "children": [child.to_json() for child in self.children]}


class MessageRow(NamedTuple):
    """A finished call between agents, as recorded by the sender's cell."""

    id: str
    causation: str
    attempt: str  # The task attempt that caused the message, as RUN/TASK/UNIT/GENERATION.ATTEMPT.
    sender: str
    recipient: str
    capability: str
    started_at_s: float
    ended_at_s: float
    code: str = ""  # The error code, or "" if the call succeeded.


@dataclass(slots=True)
class Trace:
    run: str
    plan: str
    root: Node
    messages_recorded: bool = False
    left_out: int = 0  # The number of nodes beyond NODES_MAX.
    models: Json = field(default_factory=dict)  # The provider and real name of each model in the plan.


def trace_of(run: str, view: Json, events: Iterable[Json], entries: Iterable[Json] = ()) -> Trace:
    """Build the trace of a run from its view, its journal and the audit log. Entries about other runs are ignored."""
    tracer = Tracer(run, view)
    for event in events:
        tracer.event(event)
    for entry in entries:
        if concerns(entry, run):
            tracer.entry(entry)
    return tracer.finish()


def concerns(entry: Json, run: str) -> bool:
    """Return whether an audit entry is about the run or one of its agents."""
    subject, detail = str(entry.get("subject", "")), entry.get("detail") or {}
    key = subject.partition("/")[2]
    return detail.get("run") == run or subject == run or key == run or key.startswith(f"{run}.")


def plan_agent(address: str, run: str) -> tuple[str, int | None]:
    """Return an agent's plan name and replica number, or its type and None if no plan names it."""
    kind, _, key = address.partition("/")
    match = _REPLICA.match(key.removeprefix(f"{run}.")) if key.startswith(f"{run}.") else None
    if match is None:
        return kind.partition("@")[0], None
    return match["agent"], int(match["replica"])


class Tracer:
    """Builds a trace. Pass all journal events to `event` in order, then the audit entries to `entry`, then call `finish`."""

    def __init__(self, run: str, view: Json) -> None:
        self._run = run
        self._tasks_seen: Json = view.get("tasks") or {}
        plan = str(view.get("plan") or "")
        root = Node("run", "run", plan or run, float(view.get("accepted_at_s") or 0.0), facts={"run": run})
        self._trace = Trace(run, plan, root, models=view.get("models") or {})
        self._nodes = 1
        self._generations: dict[str, list[Node]] = {}
        # Attempt nodes, by the number of the lease under which each runs.
        self._attempts: dict[int, Node] = {}
        # Attempts by agent name and replica.
        self._of_agent: dict[tuple[str | None, int], list[Node]] = {}
        # Attempts by task name and item or voter number.
        self._of_unit: dict[tuple[str, int], list[Node]] = {}
        self._gates: dict[str, Node] = {}
        self._effects: dict[tuple[str, str], Node] = {}  # Unfinished effects, by agent and key.
        self._rows: list[MessageRow] = []
        # The audit entries in which the members of an agent team report their spending.
        self._costs: list[Json] = []

    # The journal

    def event(self, event: Json) -> None:
        fold = _EVENTS.get(str(event.get("event")))
        if fold is None:
            self._note(self._task_or_root(event), str(event.get("event")), event)
        else:
            fold(self, event)

    def _accepted(self, event: Json) -> None:
        root = self._trace.root
        root.started_at_s = event["at_s"]
        root.facts |= {name: event[name] for name in ("plan_digest", "submitted_by") if name in event}

    def _finished(self, event: Json) -> None:
        self._trace.root.end(event["at_s"], event["state"], event.get("error"))

    def _retried(self, event: Json) -> None:
        root = self._trace.root
        root.ended_at_s, root.outcome, root.error = None, OPEN, None
        self._note(root, "run_retried", event)
        # A retry may cover just the failed items of a task. No `task_ready` event follows then, so create the task's new node
        # here.
        first = [event["task"]] if event.get("only_failed") else []
        for name in (*first, *event.get("others_only_failed", ())):
            units = self._generations[name][-1].facts.get("units")
            self._begin_task({**event, "task": name}).facts["units"] = units

    def _ready(self, event: Json) -> None:
        task = self._begin_task(event)
        task.facts["units"] = event.get("units", event.get("count"))

    def _begin_task(self, event: Json) -> Node:
        name = event["task"]
        generations = self._generations.setdefault(name, [])
        number = len(generations) + 1
        spec = self._tasks_seen.get(name) or {}
        facts = {"generation": number, "agent": spec.get("agent"), "capability": spec.get("capability")}
        node = Node("task", f"task/{name}/{number}", name, event["at_s"], facts=facts)
        generations.append(node)
        return self._place(self._trace.root, node)

    def _task(self, event: Json) -> Node:
        """Return the trace node of the task that `event` is about.

        A task may end or be skipped without a `task_ready` event. It has no open node then, so this creates one.
        """
        generations = self._generations.get(event["task"])
        if generations and (
            generations[-1].ended_at_s is None or event["event"] not in ("task_skipped", "task_ended")
        ):
            return generations[-1]
        return self._begin_task(event)

    def _skipped(self, event: Json) -> None:
        task = self._task(event)
        task.facts["reason"] = event.get("reason", "")
        task.end(event["at_s"], "skipped")

    def _ended(self, event: Json) -> None:
        self._task(event).end(event["at_s"], event["state"], event.get("error"))

    def _gate_opened(self, event: Json) -> None:
        task = self._task(event)
        node = Node("gate", f"{task.id}/gate", task.name, event["at_s"])
        node.facts["question"] = event.get("question", "")
        self._gates[task.name] = self._place(task, node)

    def _gate_decided(self, event: Json) -> None:
        gate = self._gates.get(event["task"])
        if gate is not None:
            gate.facts |= {"by": event.get("by", ""), "note": event.get("note", "")}
            gate.end(event["at_s"], event["decision"])

    def _started(self, event: Json) -> None:
        task = self._task(event)
        agent = task.facts["agent"] or self._voter(task.name, event["unit"])
        name = f"{agent or task.facts['capability'] or task.name}"
        node = Node("attempt", f"attempt/{event['lease']}", name, event["at_s"])
        node.facts = {"task": task.name, "generation": task.facts["generation"], "agent": agent}
        node.facts |= {"capability": task.facts["capability"]}
        node.facts |= {key: event[key] for key in ("unit", "attempt", "lease", "replica")}
        self._attempts[event["lease"]] = self._place(task, node)
        self._of_agent.setdefault((agent, event["replica"]), []).append(node)
        self._of_unit.setdefault((task.name, event["unit"]), []).append(node)

    def _voter(self, task: str, unit: int) -> str | None:
        """Return the name of the agent that casts vote number `unit` in `task`, or None if the task has no voters.

        Votes go to the voters round-robin. A voter is listed as `AGENT` or `AGENT/NUMBER`, and the result is `AGENT`.
        """
        seen = self._tasks_seen.get(task) or {}
        voters = (seen.get("vote") or seen.get("votes") or {}).get("voters") or ()
        return str(voters[unit % len(voters)]).partition("/")[0] if voters else None

    def _failed(self, event: Json) -> None:
        error = event.get("error")
        if event.get("counted") is False and error and error.get("code") in WAIT_CODES:
            node = self._report(event, "waited")
            node.facts["waits"] = error.get("message")
        else:
            node = self._report(event, "failed", error)
        if event.get("again_at_s") is not None:
            node.facts["again_at_s"] = event["again_at_s"]

    def _report(self, event: Json, outcome: str, error: Json | None = None) -> Node:
        node = self._attempts[event["lease"]]
        node.end(event["at_s"], outcome, error)
        if event.get("spent"):
            node.facts["spent"] = dict(event["spent"])
        return node

    def _task_or_root(self, event: Json) -> Node:
        if event.get("task") in self._generations:
            return self._generations[str(event["task"])][-1]
        return self._trace.root

    # The audit log

    def entry(self, entry: Json) -> None:
        kind = str(entry.get("kind", ""))
        if kind == "messages":
            self._rows += [MessageRow(*row) for row in entry["detail"].get("rows") or ()]
        elif kind in ("effect.begun", "effect.done", "effect.failed", "effect.kept"):
            self._effect(kind.partition(".")[2], entry)
        elif kind == "note.team.spent":
            self._costs.append(entry)
        elif kind in ("effect.refused", "message.refused"):
            self._refusal(entry)
        else:
            self._note_entry(entry)

    def _effect(self, verb: str, entry: Json) -> None:
        subject, detail, at_s = str(entry["subject"]), entry["detail"], float(entry["at"])
        key = (subject, str(detail.get("key", "")))
        if verb == "begun":
            node = Node("effect", f"effect/{entry['index']}", str(detail.get("effect", "")), at_s)
            node.facts = {"agent": subject, "key": key[1]}
            parent = self._by_key(key[1], at_s) or self._by_agent(subject, at_s)
            self._effects[key] = self._place_found(parent, node)
        elif (open_node := self._effects.pop(key, None)) is not None:
            error = {"code": "agent.failed", "message": detail["error"]} if "error" in detail else None
            open_node.end(at_s, verb, error)
        elif verb == "kept":  # The effect was queued without being attempted.
            self._note_entry(entry)

    def _by_key(self, key: str, at_s: float) -> Node | None:
        """Return the attempt that performed an effect at the time `at_s`, or None.

        The effect's idempotency key `key` names the task. It has the form `EFFECT:RUN/TASK/UNIT[/gN]`.
        """
        run, _, rest = key.partition(":")[2].partition("/")
        task, _, unit = rest.partition("/")
        number = unit.partition("/")[0]
        if run != self._run or not number.isdigit():
            return None
        attempts = self._of_unit.get((task, int(number)), ())
        return next((node for node in reversed(attempts) if node.covers(at_s)), None)

    def _refusal(self, entry: Json) -> None:
        detail, at_s = entry["detail"], float(entry["at"])
        sender = str(detail.get("sender") or "")
        kind = str(entry["kind"]).partition(".")[0]
        name = str(detail.get("effect") or detail.get("capability") or kind)
        node = Node("refusal", f"audit/{entry['index']}", name, at_s)
        node.end(at_s, "refused", {"code": detail.get("code", ""), "message": ""})
        node.facts = {"refused": kind, "sender": sender, "recipient": entry["subject"]}
        parent = self._by_agent(sender, at_s) or self._by_agent(str(entry["subject"]), at_s)
        self._place_found(parent, node)

    def _note_entry(self, entry: Json) -> None:
        subject, at_s = str(entry["subject"]), float(entry["at"])
        node = Node("note", f"audit/{entry['index']}", str(entry["kind"]), at_s)
        node.end(at_s, "")
        node.facts = {"subject": subject, **{k: v for k, v in entry["detail"].items() if k != "run"}}
        self._place_found(self._by_agent(subject, at_s), node)

    def _by_agent(self, address: str, at_s: float) -> Node | None:
        """Return the attempt that the agent `address` was running at the time `at_s`.

        If several attempts of one task match, return that task. Otherwise return None.
        """
        agent, replica = plan_agent(address, self._run)
        if replica is None:
            return None
        # The agents of a voting task are unknown until its votes are counted, so its attempts are stored under None.
        attempts: list[Node] = [
            *self._of_agent.get((agent, replica), ()),
            *self._of_agent.get((None, replica), ()),
        ]
        active = [node for node in attempts if node.covers(at_s)]
        if len(active) == 1:
            return active[0]
        tasks: set[tuple[str, int]] = {(node.facts["task"], node.facts["generation"]) for node in active}
        if len(tasks) != 1:
            return None
        (task, generation) = tasks.pop()
        return self._generations[task][generation - 1]

    # Messages

    def finish(self) -> Trace:
        """Place the messages, sort all nodes by start time, and return the trace."""
        self._place_messages()
        for node in self._trace.root.walk():
            node.children.sort(key=lambda child: child.started_at_s)
        return self._trace

    def _place_messages(self) -> None:
        # A call is logged when it ends, after the calls that it caused. So create all nodes before linking them.
        self._trace.messages_recorded = bool(self._rows)
        nodes: dict[str, Node] = {}
        placed: list[tuple[MessageRow, Node]] = []
        for row in self._rows:
            attempt = self._attempt_of(row)
            if row.sender == f"run/{self._run}" and attempt is not None:
                # The run's message that started an attempt shares the attempt's node.
                nodes[row.id] = attempt
                continue
            node = nodes[row.id] = Node("message", f"message/{row.id}", row.capability, row.started_at_s)
            node.end(row.ended_at_s, "failed" if row.code else "answered")
            node.error = {"code": row.code, "message": ""} if row.code else None
            node.facts = {"sender": row.sender, "recipient": row.recipient}
            placed.append((row, node))
        for row, node in placed:
            self._place_found(nodes.get(row.causation) or self._attempt_of(row), node)
        self._place_costs(nodes)

    def _place_costs(self, messages: Mapping[str, Node]) -> None:
        """Set the cost of each message that a team's member answered: the increase in that member's reported total spending."""
        totals: dict[str, Json] = {}
        for entry in self._costs:
            child, total = str(entry["subject"]), entry["detail"].get("said") or {}
            node = messages.get(entry["detail"].get("id"))
            # Validate the entry, since any agent can write an audit entry of this kind.
            if (
                node is None
                or node.kind != "message"
                or any(type(amount) is not int for amount in total.values())
            ):
                self._note_entry(entry)
                continue
            before, totals[child] = totals.get(child, {}), total
            node.facts["spent"] = {unit: max(0, total[unit] - before.get(unit, 0)) for unit in total}

    def _attempt_of(self, row: MessageRow) -> Node | None:
        """Return the trace node of the attempt that `row.attempt` names.

        An attempt has several nodes if a crash restarted it. Choose the node that covers the row's start time.
        """
        parts = row.attempt.split("/")
        if len(parts) != 4 or parts[0] != self._run or not parts[2].isdigit():
            return None
        named = [
            node
            for node in self._of_unit.get((parts[1], int(parts[2])), ())
            if parts[3] == f"{node.facts['generation']}.{node.facts['attempt']}"
        ]
        return next((node for node in named if node.covers(row.started_at_s)), named[-1] if named else None)

    # The tree

    def _note(self, parent: Node, name: str, event: Json) -> None:
        node = Node("note", f"event/{event.get('index', self._nodes)}", name, event.get("at_s", 0.0))
        node.end(node.started_at_s, str(event.get("state") or ""), event.get("error"))
        node.facts = {
            key: value
            for key, value in event.items()
            if key not in ("event", "at_s", "index", "state", "error") and value not in (None, "", {}, [])
        }
        self._place(parent, node)

    def _place_found(self, parent: Node | None, node: Node) -> Node:
        if parent is None:
            node.facts["attributed"] = False
        return self._place(parent or self._trace.root, node)

    def _place(self, parent: Node, node: Node) -> Node:
        if self._nodes >= NODES_MAX:
            self._trace.left_out += 1
        else:
            self._nodes += 1
            parent.children.append(node)
        return node


_EVENTS: dict[str, Any] = {
    "run_accepted": Tracer._accepted,
    "run_finished": Tracer._finished,
    "run_retried": Tracer._retried,
    "task_ready": Tracer._ready,
    "map_expanded": Tracer._ready,
    "task_skipped": Tracer._skipped,
    "task_ended": Tracer._ended,
    "gate_opened": Tracer._gate_opened,
    "gate_decided": Tracer._gate_decided,
    "attempt_started": Tracer._started,
    "attempt_succeeded": partial(Tracer._report, outcome="succeeded"),
    "attempt_failed": Tracer._failed,
    "attempt_fenced": partial(Tracer._report, outcome="fenced"),
}
"""The handler of each event. Other events become notes."""
