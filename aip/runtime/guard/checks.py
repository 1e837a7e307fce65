"""The guard: the ordered checks that every message passes in its sender's cell, cheapest first.

    kill orders → principal and credential → circuit breaker → policy → acquiring permits and budget

A `Check` only inspects a message; a `Permit` also acquires something that must be released. All are local and synchronous: a
check decides from data that its cell already has, and never waits.

`admit` calls every check's `peek` in order, then every permit's `take`. The first refusal wins, and the permits already taken
are returned in reverse order. An admitted message holds its permits until `settle`, which the cell calls exactly once with the
message's outcome.

An effect that an agent performs itself (`ctx.effect("name", function)`) is checked as a message to the address `OWN`, by each
`EffectCheck`. It acquires no permits.

The `Judge` applies rules on arguments later, in the recipient, since only the recipient knows the arguments' defaults and
types. `admit_and_count` joins its verdict to the rules' running totals, for every kind of call.

A cell does not trust another cell's guard. When a message arrives, the receiver checks the kill orders itself, and repeats the
checks listed in `again`. So tampering with one guard gains nothing in other cells.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

from ...errors import AIPError, ApprovalNeeded, BulkheadFull, Refused
from ..envelope import Envelope
from ..waits import RuleTotal

# The keys in a refusal's details that identify the policy behind it, for the audit log.
RULED = ("reasons", "revision", "decision", "input")
# The maximum number of rule evaluations per attempt. The rules are evaluated again when a concurrent call changes a total.
JUDGEMENTS_MAX = 20


class Check(Protocol):
    """A check that inspects a message and has no side effects."""

    name: str

    def peek(self, envelope: Envelope, now: float) -> AIPError | None: ...


class Fence(Check, Protocol):
    """A cell's view of the kill orders. `peek` checks messages in flight; each refusal names the order that caused it."""

    def enters(self, envelope: Envelope, now: float) -> AIPError | None:
        """Return a refusal if a kill order forbids the message.

        This check runs before a message is sent, and again before its turn starts.
        """

    def holds(self) -> bool:
        """Return whether any kill order delays messages. If none does, `waits` and `begin` need not be called."""

    def waits(self, envelope: Envelope, now: float) -> bool:
        """Return whether this message must stay in its mailbox for now."""

    def begin(self, envelope: Envelope, now: float) -> None:
        """Count a starting message against the rate limits that cover it."""

    def effect(self, envelope: Envelope, now: float) -> AIPError | None:
        """Return a refusal if a kill order forbids an effect that is about to begin."""

    def unleased(self) -> AIPError | None:
        """Return a refusal if this platform has lost the lease of its database, so that another one may do its work."""

    def record_spawn(self, parent: str, child: str) -> None:
        """Record that `parent` spawns `child`, so that kill orders for the parent cover the child."""

    def stop(self, by: str, target: str, reason: str, now: float) -> None:
        """Issue an agent's kill order for itself or a descendant. It is on disk and in force on return. Raises `Denied`."""


@runtime_checkable
class Permit(Protocol):
    """A check that also acquires a resource, such as a circuit breaker's permit or budget.

    Users implement this protocol in tests (`aip.testing.platform(checks=…)`), so its method names must not change.
    """

    name: str

    def peek(self, envelope: Envelope, now: float) -> AIPError | None: ...
    def take(self, envelope: Envelope, now: float) -> AIPError | None: ...
    def give_back(self, envelope: Envelope, now: float) -> None: ...
    def settle(self, envelope: Envelope, now: float, duration_s: float, error: AIPError | None) -> None: ...


@runtime_checkable
class EffectCheck(Protocol):
    """A check that also applies to the effects that agents perform themselves."""

    def acts(self, message: Envelope, now: float) -> AIPError | str:
        """Check the effect that `message` describes. Return a refusal, or the revision of the policy that allows it."""


class Callee(NamedTuple):
    """The facts about a call's receiving capability that policy rules need."""

    arguments: Callable[[], Any]  # Returns the arguments. It is called only if a rule applies.
    # Whether `arguments` are already validated, and so exactly what the capability receives.
    is_validated: bool = False
    schema: Any = None  # A JSON Schema with the defaults of arguments that are validated elsewhere.
    writes: bool = False
    is_function: bool = False  # Whether the callee is a framework's tool function, without AIP's metadata.
    is_call: bool = False  # Whether the recipient itself is making this check, while it handles the call.
    # Whether the sender is checking the rules in advance. A condition that cannot be evaluated is then left to the recipient.
    is_preview: bool = False
    # Whether the rules have passed a call of this name. Untrusted text and rules that read `effect.args` remain to check.
    has_passed_rules: bool = False
    # Whether that call had these `arguments`. Its denying rules then apply again, since the policy may have changed meanwhile.
    is_part_of_call: bool = False
    # A function that raises `ApprovalNeeded` unless the call is approved. It takes an `Approval` and the requiring rule's name.
    demand: Callable[[Any, str], None] | None = None
    # Whether the callee is idempotent: a call repeated with the same key resumes the first call or gets its result.
    acts_once: bool = False
    only_admits: bool = False  # Whether a framework's tool is only being admitted now, and will run later.
    recall: Recall | None = None  # The call history, for stateful rules.
    only_delegates: bool = False  # Whether a framework's tool acts only through other guarded calls.
    # Identifies a retry of an effect that raised an error. Rules count such a retry as a new call.
    repeat: str = ""
    # For a `ctx.effect` whose own arguments a rule reads: their plain values, or the error that says why they cannot be read.
    effect_arguments: Mapping[str, Any] | AIPError | None = None
    # Whether an effect's record answers the call. It then needs no approval, and is judged as if every sum were empty.
    is_replay: bool = False
    # Whether the call only brings a person's reply to an outside task that it has begun. No untrusted text can have shaped it.
    is_resumed: bool = False


ALL_ARGUMENTS = ""  # Stands for the name of an argument if a condition reads the whole map.


class EffectReads(NamedTuple):
    """The arguments that the rules on one `ctx.effect` read."""

    of_effect: frozenset[str] = frozenset()  # Each NAME of `effect.args.NAME`.
    of_call: tuple[tuple[str, str], ...] = ()  # A pair (rule id, NAME) for each `args.NAME`.


class Recall(Protocol):
    """Tracks one attempt at a call for stateful rules (`actors/guard/recall.py`). The methods are called in the order listed."""

    @property
    def has_sums(self) -> bool:
        """Whether any rule adds this call to a running total."""

    def totals(self) -> tuple[RuleTotal, ...]:
        """Return the running total of each rule that can require approval for this call. The totals include this call."""

    def approve_up_to(self, key: str, total: int) -> None:
        """Make `reserve` refuse this call if the running total `key` would exceed `total`, the value that the approver saw."""

    async def refused(self, *, asks: bool) -> None:
        """Record that the call was denied or, if `asks` is true, that it needs approval."""

    async def reserve(self) -> bool:
        """Add the call to the running totals that the rules limit.

        Return False if concurrent calls have changed the totals so much that the rules must be checked again.
        """

    async def succeeded(self, answer: bytes | None) -> None:
        """Record the successful call, before its caller gets the answer."""

    async def failed(self, *, waits: bool, has_acted: bool) -> None: ...


class Judge(Protocol):
    """Evaluates policy rules on a call's arguments and on untrusted text. A check provides it as its attribute `judge`."""

    def applies(self, envelope: Envelope) -> bool:
        """Return whether any rules apply to the work that this message belongs to."""

    async def load(self, envelope: Envelope) -> None:
        """Load the rules of the message's plan. Call this before the methods below."""

    def remembers(self, envelope: Envelope) -> bool:
        """Return whether any rule for this message's work is stateful, and so needs `recall`."""

    def counts(self, work: Envelope, address: str, capability: str) -> bool:
        """Return whether a rule keeps a running total over calls of the framework tool `capability` of the agent `address`.

        `work` is the message that the agent is handling, which determines the rules that apply.
        """

    def rule_on(self, call: Envelope, arguments: Callable[[], Any] | None) -> str:
        """Name a rule that would deny, hold, count or remember `call`, or return "". This is safe to call from any thread.

        `arguments` returns the validated arguments. Without them, each condition is taken to hold.
        """

    def policy_on(self, call: Envelope) -> str:
        """Return "the policy" if that would deny, hold or label `call` apart from its rules, or else an empty text."""

    def effect_reads(self, effect: Envelope) -> EffectReads:
        """Return the arguments that rules read when they judge `effect`, which an agent performs itself."""

    async def note_refusal(self, envelope: Envelope, refusal: AIPError) -> None:
        """Record a call that the policy refused on admission, if a rule depends on refused calls."""

    async def recall(self, envelope: Envelope, callee: Callee, session: str) -> Recall | None:
        """Fetch the history of earlier calls that stateful rules need to check this call.

        `session` is the session to which the recipient's own calls will belong while it handles this call.
        """

    def judge(self, envelope: Envelope, callee: Callee) -> bool:
        """Raise an error if a rule refuses the message. Otherwise return whether its answer is untrusted."""

    def tracks(self, envelope: Envelope) -> bool:
        """Return whether untrusted text is tracked in the work that this message belongs to."""

    def label(self, envelope: Envelope, origin: str) -> None:
        """Record that the sender of this message reads untrusted text. `origin` tells approvers where that is from."""


async def admit_and_count(check: Callable[[], Awaitable[Recall | None]], capability: str) -> Recall | None:
    """Admit a call of `capability`, and add its amounts to the running totals that rules limit.

    `check` fetches the totals and raises if the call may not start. Otherwise it returns the call's `Recall`, or None if no
    stateful rule applies. It runs again whenever a concurrent call has changed a verdict before the amounts were added.
    """
    for _ in range(JUDGEMENTS_MAX):
        recall = await check()
        if recall is None or await recall.reserve():
            return recall
    raise BulkheadFull(
        f"other calls kept changing the running totals that the rules check for {capability}",
        hint="try again",
    )


async def check_rules(judge: Judge, call: Envelope, callee: Callee) -> Recall | None:
    """Raise a rule's refusal of a call that no turn handles. For such a call, this is the `check` of `admit_and_count`."""
    recall = await judge.recall(call, callee, "") if judge.remembers(call) else None
    try:
        judge.judge(call, callee._replace(recall=recall))
    except Refused as refusal:
        if recall is not None:
            await recall.refused(asks=isinstance(refusal, ApprovalNeeded))
        raise
    return recall


class Guard:
    """Runs the checks on a message in order.

    `fence` checks the kill orders. It runs first, and again before each turn and effect.
    """

    __slots__ = (
        "_again",
        "_effect_checks",
        "_peeks",
        "_permits",
        "_settles",
        "_takes",
        "fence",
        "judge",
        "names",
    )

    def __init__(
        self,
        fence: Fence,
        checks: Sequence[Check | Permit] = (),
        again: Sequence[Check] = (),
        judges: bool = True,
    ) -> None:
        """`fence` checks the kill orders. When a message arrives from another cell, `fence` and the checks in `again` rerun.

        `judges` is false in a cell that only forwards calls, and so applies no rules to their arguments.
        """
        self.fence = fence
        offered = (getattr(check, "judge", None) for check in checks if judges and check.name == "policy")
        self.judge: Judge | None = next(offered, None)
        self.names = tuple(check.name for check in (fence, *checks))
        self._peeks = [fence.enters, *(check.peek for check in checks)]
        self._again = [fence.enters, *(check.peek for check in again)] if again else []
        self._effect_checks = [check for check in checks if isinstance(check, EffectCheck)]
        self._permits = [check for check in checks if isinstance(check, Permit)]
        self._takes = [permit.take for permit in self._permits]
        self._settles = [permit.settle for permit in self._permits]

    def admit(self, envelope: Envelope, now: float) -> AIPError | None:
        """Check a message in its sender's cell. Return the refusal, or None once the message has acquired all its permits."""
        for peek in self._peeks:
            refusal = peek(envelope, now)
            if refusal is not None:
                return refusal
        for index, take in enumerate(self._takes):
            refusal = take(envelope, now)
            if refusal is not None:
                for permit in reversed(self._permits[:index]):
                    permit.give_back(envelope, now)
                return refusal
        return None

    def arrives(self, envelope: Envelope, now: float) -> AIPError | None:
        """Re-check a message that another cell's guard has admitted. This acquires no permits."""
        for peek in self._again:
            refusal = peek(envelope, now)
            if refusal is not None:
                return refusal
        return None

    def check_effect(self, message: Envelope, now: float) -> AIPError | str:
        """Check an effect that no kill order forbids.

        Return a refusal, or the revisions of the policies that allow the effect, separated by spaces.
        """
        revisions = []
        for check in self._effect_checks:
            ruled = check.acts(message, now)
            if isinstance(ruled, AIPError):
                return ruled
            revisions.append(ruled)
        return " ".join(revisions)

    def recheck_effect(self, message: Envelope, now: float, allowed_by: str) -> AIPError | None:
        """Return the refusal of a policy that has replaced one of the revisions `allowed_by` since `check_effect`."""
        if all(getattr(check, "revision", "") in allowed_by for check in self._effect_checks):
            return None
        ruled = self.check_effect(message, now)
        return ruled if isinstance(ruled, AIPError) else None

    def settle(self, envelope: Envelope, now: float, duration_s: float, error: AIPError | None) -> None:
        for settle in self._settles:
            settle(envelope, now, duration_s, error)


def action_of(request: Any) -> str:
    """Return an effect's action within its connector: an HTTP method, a file mode, a command or a capability."""
    if isinstance(request, Mapping):
        for name in ("method", "mode", "command", "capability"):
            if isinstance(word := request.get(name), str):
                return word.lower()[:64]
    return ""
