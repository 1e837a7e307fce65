"""Teams: an `LLMAgent` delegates work to children, which it starts from agents of its plan (docs/guides/teams.md).

Each member of a team is a tool of the model. Each call of that tool starts a new child agent:

- The child is a new agent of the member's type. It has the member's name in the plan, so policies and kill orders apply to it.
- It gets a part of the budget. If it uses that up, it fails, and the parent's model is told so.
- It may use only those of the parent's capabilities that the member's `may` allows.
- It is called with the parent's remaining time. Cancelling or killing the parent ends the child.

The key in a child's address is derived from the idempotency key of the tool call. So a retried attempt of the parent finds the
same child, with its recorded steps, its effects and its remaining budget, which the run's journal keeps.
The address also says how many further levels of children the child may start. So no model can change that limit.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, StringConstraints

from ..agent import Context, turn_of
from ..base.ids import child_key, levels_below, type_of
from ..errors import AgentFailed, AgentLost, AIPError, BudgetExceeded, Refused, UnknownCapability, UsageError
from ..file import File, links_in
from ..runtime.agent_error import note_cure
from ..runtime.envelope import WAITED_S_MAX
from ..runtime.guard.credential import CAPABILITIES_FORM, PATTERNS_MAX
from ..runtime.transcripts.transcript import party
from .ask_limits import CheckedCall
from .input.model_tools import DOC_CHARS_MAX, Found, Reference, chosen

# The maximum nesting depth of child agents, the same as in AIP's `strict` policy. Each level adds two levels to the tree of
# budget accounts.
DEPTH_MAX = 4
# The maximum number of child agents per prompt, the same as in AIP's `strict` policy. Each child may get a sub-budget, and a
# turn can have at most 256 sub-budgets.
CHILDREN_MAX = 100
# How often a child agent is restarted after its process dies. One more loss fails the parent agent's attempt too.
LOST_MAX = 3
# The wait for a lost child's cell to be replaced. It is multiplied by the number of losses so far.
LOST_PAUSE_S = 0.2
CHILD_S_MAX = 3_600.0  # The time limit of a child in a turn without a deadline.
MARK_CHARS = 16
TEAM = "aip.team"  # A placeholder agent name for team members' tools, since each call gets a new child agent.
ASK = "ask"
# The note names no file, since the lead may have kept a file back on purpose.
NOT_HANDED = (
    "\n\n[The agent that asks you has attachments that it did not hand on with this request. If you need one, do not guess "
    "its content: answer that the request must contain the file's link.]"
)


class AskBudget(BaseModel):
    """The budget for answering one prompt. It covers model calls and child agents; tools spend from the run's budget."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    tokens: int | None = Field(default=None, ge=1)
    usd_micro: int | None = Field(default=None, ge=1)

    def amounts(self) -> dict[str, int]:
        return self.model_dump(exclude_none=True)


class Member(BaseModel):
    """The options of one team member, which is an agent of the plan that an `LLMAgent` may delegate work to."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    # The description that the model sees. It defaults to the capability's docstring.
    about: str = Field(default="", max_length=DOC_CHARS_MAX)
    budget: AskBudget = AskBudget()  # Each child's budget; by default half of the parent's.
    may: list[Annotated[str, StringConstraints(pattern=CAPABILITIES_FORM)]] | None = Field(
        default=None, max_length=PATTERNS_MAX - 1
    )


def _as_map(team: Any) -> Any:
    if isinstance(team, list | tuple) and all(isinstance(name, str) for name in team):
        team = dict.fromkeys(team)
    if not isinstance(team, Mapping):
        raise ValueError(
            "a team must be a list of agent names from the plan, or a map from such names to their options"
        )
    return {name: {} if terms is None else terms for name, terms in team.items()}


def _checked(team: dict[str, Member]) -> dict[str, Member]:
    for text in team:
        try:
            agent = Reference.parse(text).agent
        except UsageError:
            agent = None
        if agent is None or not set(agent).isdisjoint("./:@"):
            raise ValueError(
                f"{text!r} is not a valid member: write AGENT or AGENT.CAPABILITY, of the plan's `agents`"
            )
    return team


Members = Annotated[
    dict[str, Member],
    BeforeValidator(_as_map, json_schema_input_type=list[str] | dict[str, Member | None]),
    AfterValidator(_checked),
]


class PartSpent(AgentFailed):
    """A team or a child agent has used up the budget assigned to it. Unlike `BudgetExceeded`, this does not pause the run."""

    code = "llm.budget_spent"
    retryable = False
    default_hint = "raise `budget` of the agent, or that of the member in its `team`"


class TooManyChildren(Refused):
    """An `LLMAgent` tried to start more than `children_max` child agents for one prompt."""

    code = "refused.children"
    default_hint = "raise children_max"


class Team:
    def __init__(self, agent: str, members: Mapping[str, Member], depth_max: int, children_max: int) -> None:
        allowed = levels_below(agent)
        self.levels = depth_max if allowed is None else min(depth_max, allowed)
        self.members = members if self.levels else {}
        self.children_max = children_max
        # The capability to call for each member, filled in by `tools`.
        self.capabilities: dict[str, str] = {}

    async def tools(self, ctx: Context) -> list[Found]:
        """Return a tool for each member. Raises `NotFound` or `UnknownCapability`."""
        return [(TEAM, text, await self._described(ctx, text)) for text in self.members]

    async def _described(self, ctx: Context, text: str) -> Mapping[str, Any]:
        name, _, capability = text.partition(".")
        # Send `aip.describe` to a new instance of the member. The member's existing instance could not reply if it is this very
        # agent, or is waiting for this agent.
        address = f"{await _type_of(ctx, name)}/{child_key(ctx.run, name, 0, '0' * MARK_CHARS)}"
        try:
            matches = chosen(Reference(name, capability or ASK), await ctx.call(address, "aip.describe"))
        except UnknownCapability as error:
            raise UnknownCapability(error.message.replace("tools:", "team:", 1), hint=error.hint) from None
        if len(matches) > 1:
            raise UnknownCapability(
                f"team: {text} names {len(matches)} capabilities, but a member must have exactly one",
                hint=f"name one, such as {name}.{matches[0][1]}",
            )
        _, self.capabilities[text], spec = matches[0]
        return {**spec, "doc": f"Delegate work to {name}. {self.members[text].about or spec.get('doc', '')}"}


class Children:
    """The child agents that are started for one prompt. If the team shares a budget, `ctx` charges that budget."""

    def __init__(self, team: Team, ctx: Context, budget: Mapping[str, int], part: str) -> None:
        self.ctx = ctx
        self._team = team
        self._budget = budget
        self._part = part
        self._count = 0

    @classmethod
    async def open(cls, team: Team, ctx: Context, budget: AskBudget) -> Children:
        amounts, part = budget.amounts(), ""
        if team.members and amounts:
            part = f"team-{_mark(turn_of(ctx).keys.numbered(TEAM))}"
            ctx = await ctx.split(part, **amounts)
        return cls(team, ctx, amounts, part)

    @contextmanager
    def within_budget(self) -> Iterator[None]:
        """Convert a `BudgetExceeded` to `PartSpent` if the exhausted budget is the one that this team shares."""
        try:
            yield
        except BudgetExceeded as error:
            if _is_of(error, self._part):
                raise PartSpent(f"the team has used up its budget: {error.message}") from None
            raise

    async def delegate(self, member: str, arguments: Mapping[str, Any], key: str) -> Any:
        """Start a new child for this member, and return its answer. `key` is the idempotency key of the call."""
        ctx, most = self.ctx, self._team.children_max
        if self._count >= most:
            raise TooManyChildren(f"you have delegated {most} times, the limit: do the rest yourself")
        self._count += 1
        mark = _mark(party(ctx.agent), ctx.principal.id, key)

        async def outcome() -> dict[str, Any]:
            try:
                return {"answer": await self._answer(member, mark, arguments, key)}
            except BudgetExceeded as error:
                if not _is_of(error, f"child-{mark}", self._part):
                    raise
                return {"spent": error.message}
            except AIPError as error:
                note_cure(error)
                raise

        # Record the child's outcome as a durable step, so that a finished child is never restarted. Otherwise a replay of the
        # transcript would restart the child. So would a retry of the parent, which may have budget again.
        step = f"child-{_mark(key.removeprefix(ctx.idempotency_key))}"
        ended = await (ctx.step(step, outcome) if turn_of(ctx).is_durable else outcome())
        if "spent" in ended:
            raise PartSpent(
                f"{member} has used up its part of the budget before its answer: {ended['spent']}"
            )
        return ended["answer"]

    async def _answer(self, member: str, mark: str, arguments: Mapping[str, Any], key: str) -> Any:
        ctx, team = self.ctx, self._team
        name, terms, capability = member.partition(".")[0], team.members[member], team.capabilities[member]
        kind, own_key = await _type_of(ctx, name), child_key(ctx.run, name, team.levels - 1, mark)
        halves = {unit: -(-amount // 2) for unit, amount in self._budget.items()}
        if amounts := halves | terms.budget.amounts():
            ctx = await ctx.split(f"child-{mark}", **amounts)
        if terms.may is not None:
            ctx = ctx.only(f"{name}.{capability}", *terms.may)
        losses = 0
        while True:
            try:
                with ctx.handling(AgentLost):
                    child = await ctx.spawn(kind, own_key)
                    timeout_s = (
                        WAITED_S_MAX + ctx.remaining_s if ctx.remaining_s < float("inf") else CHILD_S_MAX
                    )
                    return await ctx.call(
                        child, capability, arguments, timeout_s=timeout_s, idempotency_key=key
                    )
            except AgentLost:
                losses += 1
                if losses > LOST_MAX:
                    raise
                await asyncio.sleep(LOST_PAUSE_S * losses)


class Handover:
    """Marks the attachments of one ask that its model does not hand on when it delegates.

    No file is forwarded unasked, because a delegate may have tools or a model that the file must not reach.
    """

    def __init__(self, attachments: Sequence[File]) -> None:
        self._names = {file.sha256: file.name for file in attachments}
        self._handed: dict[str, set[str]] = {}  # The digests of the files that each delegate has got.

    async def marked(self, ctx: Context, calls: list[CheckedCall]) -> list[CheckedCall]:
        """Return `calls`, with a note in each delegated prompt that lacks the link of an attachment."""
        return [await self._marked(ctx, call) for call in calls] if self._names else calls

    async def _marked(self, ctx: Context, call: CheckedCall) -> CheckedCall:
        if (tool := call.tool) is None or not (tool.is_ask or tool.agent == TEAM):
            return call
        linked = {file.sha256 for file in links_in(str(call.arguments))}
        delegate = tool.capability if tool.agent == TEAM else tool.agent or tool.name
        self._handed.setdefault(delegate, set()).update(linked)
        prompt = call.arguments.get("prompt")
        if not (tool.is_ask and isinstance(prompt, str)) or linked.issuperset(self._names):
            return call
        # Work that an earlier release has begun must repeat its calls without the note.
        if turn_of(ctx).is_durable and not await ctx.patched("aip.handover"):
            return call
        return replace(call, arguments={**call.arguments, "prompt": prompt + NOT_HANDED})

    def left_out(self) -> list[str]:
        """Return a notice for each attachment that a delegate got in none of its calls."""
        return [
            f"{name}: It was not handed on to {', '.join(lacking)}."
            for sha256, name in self._names.items()
            if (lacking := [delegate for delegate, got in self._handed.items() if sha256 not in got])
        ]


async def _type_of(ctx: Context, name: str) -> str:
    find = getattr(turn_of(ctx), "find", None)
    if find is None:
        raise UsageError(
            "an agent in a sandbox cannot lead a team",
            hint="list the members in `tools` instead of `team`, or change the agent's `isolation`",
        )
    return type_of(await find(name, "aip.start"))


def _mark(*about: str) -> str:
    return hashlib.sha256("\0".join(about).encode(errors="replace")).hexdigest()[:MARK_CHARS]


def _is_of(error: BudgetExceeded, *parts: str) -> bool:
    """Return whether `error` is about one of the sub-budgets named in `parts`, or about a budget nested in one."""
    account = str(error.details.get("account", ""))
    return any(part and f"/{part}." in account for part in parts)
