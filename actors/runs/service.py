"""Services: runs of plans without tasks, whose agents are called from outside.

    caller ──► desk.helper/ada ──► greeter@…/RUN.helper:ada
               the run's process    a cell

`PLAN.AGENT` is an agent type like a deployed class, so every client, message and agent can call it, under any key. The run's
process hosts this type, and forwards each call to the real agent with the run as the sender. So the plan's agent names,
permissions, budget and kill orders apply as for a task. The call keeps its person, deadline, idempotency key, answers and
approvals. Stream parts, progress, log lines, questions and errors come back the same way. If the caller goes away, the
forwarded call is cancelled.

An idle service is passivated like a run that waits for a person. Its agent types stay registered without a process. The next
message makes the orchestrator start the run's process and its agents' cells in parallel.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from itertools import count
from typing import Any, ClassVar, Protocol

import msgspec

from aip.agent import Agent, Context
from aip.base.ids import BEGAN_IN, CALLER, FOR_TWIN, PLAN_RULES, WORKSPACE, base_type, plain_type, project_of
from aip.errors import (
    AgentLost,
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    Cancelled,
    InputNeeded,
    NotFound,
    Sleeping,
    Unavailable,
    Upgraded,
    UsageError,
)
from aip.migrations.agent_keys import former_addresses
from aip.orchestration.machine.run_lifecycle import RunState
from aip.orchestration.plan import Plan
from aip.runtime import codec
from aip.runtime.delivery.frame_auth import BROKER
from aip.runtime.delivery.mailbox import PASSED_ON
from aip.runtime.envelope import Envelope, ProgressUpdate, causes_label, work_ids
from aip.runtime.guard.approval import APPROVED, Grants
from aip.runtime.guard.sessions import PLAN_SETTING, RELAYED, declared_data, with_data
from aip.runtime.hosting.cell import Cell
from aip.runtime.new_message import PRIORITY
from aip.runtime.ports import Activated
from aip.runtime.transcripts.lifetime import FIRST_DUE, ONLY_CONTINUE, ServiceEnded
from aip.runtime.turns.agent_type import AgentType
from aip.runtime.turns.caller_log import LogReader
from aip.runtime.turns.turn import CURRENT
from aip.runtime.waits import CANCEL

from ..records.pool import SERVICE, PoolSpec, service_pool_name
from ..records.run_spec import PoolUse, RunSpec

# The maximum number of version changes that one call follows. Updates may come faster than an agent starts, if a person keeps
# saving a file.
MOVES_MAX = 100


def service_pool(spec: RunSpec) -> PoolUse | None:
    """Return the pool of forwarding agent types through which others call a service, or None for a run with tasks.

    The pool has the same name in each run of the plan, so that agent addresses stay valid from one run to the next.
    """
    if not spec.serves:
        return None
    pool = service_pool_name(spec.project, spec.plan)
    kinds = {name: f"{spec.plan}.{name}@{pool}" for name in spec.serves}
    manifests = spec.manifests()
    for name, manifest in manifests.items():
        triggers = [trigger for trigger in spec.triggers if trigger["agent"] == name]
        # Only the plan may declare triggers, so overwrite the manifest's.
        if triggers or "triggers" in manifest:
            manifests[name] = {**manifest, "triggers": triggers}
    # With a workspace, a chat must block during an approval. Later turns could otherwise change the files that the approved
    # command will use.
    if spec.chat_approvals == "background" and WORKSPACE not in spec.types:
        manifests = {
            name: {**manifest, "chat_approvals": "background"} for name, manifest in manifests.items()
        }
    if WORKSPACE in spec.types:
        manifests = {name: {**manifest, "takes_any_file": True} for name, manifest in manifests.items()}
    pool_spec = PoolSpec(
        pool,
        dict.fromkeys(kinds.values(), SERVICE),
        "",
        configs={kind: {"run": spec.run, "agent": name} for name, kind in kinds.items()},
        at_control=True,
    )
    return PoolUse(
        pool_spec, {kind: {**manifests[name], "type": f"{spec.plan}.{name}"} for name, kind in kinds.items()}
    )


def served_names(types: Iterable[str]) -> set[tuple[str, str]]:
    """Return every (project, name) pair under which these types can be called."""
    return {(project_of(kind), name) for kind in types for name in (base_type(kind), plain_type(kind))}


def refuse_taken(types: Iterable[str], taken: Iterable[str], service: str = "") -> None:
    """Raise `UsageError` if an agent type in `types` has the same name as one in `taken`, the types of the run `service`."""
    both = served_names(types) & served_names(taken)
    if both:
        name = min(both)[1]
        raise UsageError(
            f"{name!r} is an agent of the service {service}"
            if service
            else f"there is an agent {name!r} already",
            hint=f"end that service first: aip cancel {service}; or choose another name"
            if service
            else "give the plan another name: metadata.name",
        )


def passed_labels(
    envelope: Envelope, of_plan: Mapping[str, str], agent: str, priority: str = ""
) -> tuple[tuple[str, str], ...]:
    """Return the labels for a call that the run forwards to `agent`. `of_plan` holds the labels of the service's plan.

    `priority` applies unless the call has one.

    Some incoming labels carry approvals. They are passed on only if the call is made for a durable message.
    """
    incoming = dict(envelope.labels)
    incoming.pop(PLAN_RULES, None)  # The policy rules of the caller's plan do not apply to this service.
    incoming.pop(ONLY_CONTINUE[0], None)
    if not (envelope.chain or envelope.origin.startswith(BROKER)):
        incoming.pop(BEGAN_IN, None)
    labels = {**incoming, **with_data(of_plan, declared_data(incoming)), "task": agent}
    if priority:
        labels.setdefault(PRIORITY, priority)
    if incoming.get(PLAN_SETTING) == "deny":  # The caller's `untrusted: deny` overrides the service's.
        labels[PLAN_SETTING] = "deny"
    if envelope.run:
        labels[CALLER] = f"{envelope.run} {incoming.get('attempt', '')}"
    if labels.pop("attempt", None):  # A task of another run made the call; label it as the cause.
        labels |= causes_label(work_ids(envelope.labels, envelope.run))
    labels.pop(APPROVED, None)
    if not envelope.chain and not envelope.sender.startswith("client/"):
        labels[RELAYED] = "1"
    is_of_broker = envelope.origin.startswith(BROKER) or (envelope.chain and "attempt" not in incoming)
    if is_of_broker and "message" in incoming and (grants := Grants.of(envelope)):
        labels |= {"message": incoming["message"], **dict(grants.as_labels())}
    return tuple(labels.items())


def is_clean_up(envelope: Envelope) -> bool:
    """Return whether the broker sent this call to cancel a message's work."""
    return envelope.origin.startswith(BROKER) and CANCEL in dict(envelope.labels)


def refuse_begun_before(envelope: Envelope, spec: RunSpec) -> tuple[tuple[str, str], ...]:
    """Raise `ServiceEnded` for a durable message that was first due before the service's current run was submitted.

    A twin may have begun such a message, and the retry of a clean-up may still find its records. Only the agent can tell that,
    so return the labels that ask it to check. The retry of cancelled work always needs its records, since it would otherwise
    skip the effects that its clean-up has undone.
    """
    labels = dict(envelope.labels) if envelope.origin.startswith(BROKER) else {}
    if BEGAN_IN in labels and CANCEL not in labels:
        return (ONLY_CONTINUE,)
    if FIRST_DUE not in labels or float(labels[FIRST_DUE]) >= spec.submitted_at:
        return ()
    if (FOR_TWIN, spec.run) in envelope.labels or BEGAN_IN in labels:
        return (ONLY_CONTINUE,)
    raise ServiceEnded(
        f"cannot continue: this message began in a run of the service {spec.plan} that has ended"
    )


class ServedRun(Protocol):
    """The part of `ActiveRun` that calls from outside use."""

    cell: Cell

    def passed_on(self, envelope: Envelope, agent: str) -> Envelope:
        """Return the envelope readdressed to the real agent, with the run as sender. Raise if the call is refused."""

    def charge_calls(self, agent: str) -> None:
        """Journal what the calls to an agent have spent."""

    def log_failure(self, call: Envelope, agent: str, error: AIPError) -> None:
        """Write the error of a call to the run's log."""


class ServiceAgent(Agent):
    """Passes calls on to an agent of the run whose process this is."""

    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True
    # This makes `turns/handling.py` forward clean-up calls and probes, instead of handling them for this agent.
    _passes_on = True
    run: ClassVar[ServedRun]

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        run, agent, cause = self.run, self.config["agent"], _message()

        def report(fraction: float | None, text: str) -> None:
            ctx.progress(fraction, text)

        def log(level: int, text: str) -> None:
            run.cell.router.send(cause.origin, ProgressUpdate(cause.id, None, text, level))

        reader = LogReader(cause.log_level, log) if cause.log_level else None
        try:
            envelope = run.passed_on(cause, agent)
            for moves in count():
                try:
                    answer = await run.cell.dispatch(envelope, report, reader)
                    break
                except Upgraded as moved:
                    envelope = self._followed(envelope, moved, moves)
        except AIPError as error:
            self._failed(cause, error)
            raise
        finally:
            run.charge_calls(agent)
        return msgspec.Raw(answer or b"\xc0")

    async def handle_stream(
        self, capability: str, arguments: dict[str, Any], ctx: Context
    ) -> AsyncGenerator[Any]:
        run, agent, cause = self.run, self.config["agent"], _message()

        def report(fraction: float | None, text: str) -> None:
            run.cell.router.send(cause.origin, ProgressUpdate(cause.id, fraction, text))

        try:
            envelope = run.passed_on(cause, agent)
            for moves in count():
                try:
                    async with aclosing(run.cell.dispatch_stream(envelope, report)) as parts:
                        async for part in parts:
                            yield codec.decode_exact(part)
                    return
                except Upgraded as moved:  # `Upgraded` comes before any streamed part, so a retry is safe.
                    envelope = self._followed(envelope, moved, moves)
        except AIPError as error:
            self._failed(cause, error)
            raise
        finally:
            run.charge_calls(agent)

    def _followed(self, envelope: Envelope, moved: Upgraded, moves: int) -> Envelope:
        """Return `envelope` readdressed to the agent's new version, whose address is in the `Upgraded` error `moved`.

        That error must not reach the caller, who would then call the new address directly and bypass the run.
        """
        address = moved.details["address"]
        has_same_key = address.partition("/")[2] == envelope.recipient.partition("/")[2]
        if moves >= MOVES_MAX or not (has_same_key or address in former_addresses(envelope.recipient)):
            raise AgentLost(
                "the service was updated too many times during this call", hint="call again"
            ) from None
        return msgspec.structs.replace(
            envelope, id=self.run.cell.new_id(), recipient=address, sequence=PASSED_ON
        )

    def _failed(self, call: Envelope, error: AIPError) -> None:
        if isinstance(error, BudgetExceeded) and "budget" not in error.details:
            error.hint = (
                f"its owner can raise the budget: aip resume {self.config['run']} --budget UNIT=AMOUNT"
            )
        if is_clean_up(call):
            error.details[BEGAN_IN] = self.config["run"]
        if not isinstance(error, ApprovalNeeded | InputNeeded | Sleeping | Cancelled):
            self.run.log_failure(call, self.config["agent"], error)


class NoCheckpoints:
    """A `Checkpoints` that stores nothing, for the agents that forward calls to a service.

    Callers create one such agent per address, and often call it only once.
    """

    def __init__(self) -> None:
        self._incarnations = count(1)

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        return Activated(next(self._incarnations))

    async def release(self, agent: str, incarnation: int) -> None:
        """Do nothing, since no checkpoint or ownership is stored for these agents."""

    async def _stateless(self, agent: str, *_: Any, **__: Any) -> Any:
        raise UsageError(f"{agent} passes calls on, and has neither a state nor effects")

    save = begin_effect = find_effect = end_effect = count_tries = read_acts = add_acts = claim = _stateless


def service_types(spec: RunSpec, run: ServedRun) -> dict[str, AgentType]:
    """Return the forwarding agent types that a service's process hosts."""
    use = service_pool(spec)
    if use is None:
        return {}
    kind = type(ServiceAgent.__name__, (ServiceAgent,), {"run": run})
    return {
        name: AgentType(name, SERVICE, cls=kind, config=use.spec.configs[name]) for name in use.spec.types
    }


def _message() -> Envelope:
    """Return the envelope that the current turn is handling."""
    turn = CURRENT.get()
    assert turn is not None
    return turn.envelope


def check_served(plan: Plan, run: str, state: RunState | None, envelope: Envelope, agent: str) -> None:
    """Raise unless the service, in this state of its run, takes the call `envelope` for its agent `agent`."""
    if state is not RunState.SERVING and not (state is RunState.COMPENSATING and is_clean_up(envelope)):
        hint = f"aip resume {run}" if state is RunState.PAUSED else "see `aip run list`"
        raise Unavailable(
            f"the service {plan.name} is {state} and answers no calls",
            hint=hint,
            is_paused=state is RunState.PAUSED,
        )
    if agent not in plan.serves:
        raise NotFound(f"an update has removed the agent {agent} from the service {plan.name}")


def failure_line(call: Envelope, error: AIPError) -> str:
    place = f" ({location})" if (location := error.details.get("location")) else ""
    text = f"{call.capability} failed{place}: {error.message} [{error.code}]"
    return f"{text}; {error.hint}" if error.hint else text
