"""Evaluates stateful rules for one attempt of a call (docs/guides/rules.md; `aip/governance/policy/rule_memory.py`).

    fetch ──► verdicts ──► the policy, approvals ──┬─► refused
      ▲                                            └─► reserve ──► the call ──► succeeded, failed
      └──────────── another call has changed a verdict ──┘

A rule can limit a running total, such as dollars per day. A call reserves its amount in that total. A refused call reserves
nothing, so a large call does not block small ones while it waits for an approval.

Another call may change a verdict before the amount is reserved, and the evaluation then starts again. This also happens if a
total has grown beyond the value that was approved.

Log-only rules never stop a call, even if their stored state is unreachable.
"""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, cast

import msgspec

from aip.base.ids import unversioned
from aip.base.principals import folded
from aip.errors import AIPError, UsageError
from aip.governance.policy import origin
from aip.governance.policy.origin import Demand, digest, written
from aip.governance.policy.rule_memory import (
    ITEMS_MAX,
    KNOWN,
    SUM_MAX,
    TYPED,
    Change,
    Found,
    Lookup,
    Query,
    Recalled,
    Release,
    Remember,
    Reserve,
    Sum,
    Wait,
    Wanted,
    conversation_name,
    encode,
)
from aip.governance.policy.rule_series import PERIODS, series_of, sum_name
from aip.governance.policy.rules import DENIED, EARLIER, Concern, InheritedRule, Rule, Verdict
from aip.orchestration.expressions.strict_conditions import value_strictly
from aip.orchestration.platform_ledger import pseudonym
from aip.runtime import codec
from aip.runtime.envelope import OWN, Envelope
from aip.runtime.guard.arguments import with_defaults
from aip.runtime.guard.checks import Callee
from aip.runtime.guard.sessions import RELAYED, REPLACED, turn_mark
from aip.runtime.guard.totals import MILLIONTHS, in_millionths, would_be
from aip.runtime.terms import result_in
from aip.runtime.waits import CANCEL, RuleTotal

from .rule_conditions import failed, verdict_of
from .rule_needs import Listed, Needs, list_name

AMOUNT_MAX = 10**12  # The largest amount that one call may add to a sum.
# The maximum size of the arguments, and of the result, stored for an earlier call. A condition on a larger value fails.
VALUE_BYTES_MAX = 64 * 1024
KNOWN_MAX = 2_000  # The maximum number of known values remembered from one result.
UNSEEN = "unseen"  # The flag of a remembered call that may have succeeded, but whose result is unknown.
SHOWN_CHARS_MAX = 80

Items = list[tuple[str, str, bytes | None]]


class Memory(Protocol):
    async def recall(self, query: Query, /) -> Recalled: ...

    async def change_memory(self, tenant: str, changes: Sequence[Change]) -> dict[str, int]: ...


class RecalledCall(NamedTuple):
    envelope: Envelope
    callee: Callee
    agent: str
    concern: Concern
    scope: dict[str, Any]  # The variables that rule conditions can read, such as `args` and `person`.
    session: str


def is_typed(envelope: Envelope) -> bool:
    """Return whether a call comes from a client, directly or through a service, and not from an agent, task or trigger."""
    labels = dict(envelope.labels)
    if envelope.chain or labels.keys() & {"attempt", RELAYED, CANCEL}:
        return False
    is_served = envelope.sender.startswith("run/") and bool(envelope.conversation)
    return (is_served or envelope.sender.startswith("client/")) and labels.get(
        "sender", "client/"
    ).startswith("client/")


class CallRecall:
    """Evaluates the stateful rules for one call (implements `Recall`).

    If the call's amount for a running total cannot be computed, `uncounted` holds the reason, and the call is refused.
    """

    def __init__(self, memory: Memory, needs: Needs, call: RecalledCall, rules: Sequence[Rule]) -> None:
        self._memory, self._needs, self._call, self._rules = memory, needs, call, rules
        self.scope, self.uncounted = call.scope, ""
        envelope = call.envelope
        self._tenant, self._person = envelope.tenant, call.scope["person"]["id"]
        self._conversation = conversation_name(envelope.tenant, needs.shared_conversation or call.session)
        key = envelope.idempotency_key or envelope.id
        self._is_own_effect = envelope.recipient == OWN  # It counts in totals, but enters no list of calls.
        agent = unversioned(envelope.sender if self._is_own_effect else envelope.recipient)
        self._id = digest(envelope.tenant, agent, envelope.capability, key, self._person)
        repeat = [call.callee.repeat] if call.callee.repeat else []
        self._reservation = digest(self._id, codec.identity(envelope.payload), *repeat)
        self._attempt = os.urandom(8).hex()
        # Calls that clean up cancelled work are not remembered.
        self._is_clean_up = CANCEL in dict(envelope.labels)
        self._only_logs = all(rule.mode == "log" for rule in rules)
        self._sums: dict[str, Sum] = {}  # This dict, `_demands`, `_lookups` and `_verdicts` are by rule id.
        self._groups: dict[str, dict[str, str]] = {}  # The values that each sum is grouped by, by its key.
        self._demands: dict[str, list[Demand]] = {}
        self._lookups: dict[str, list[tuple[Listed, Lookup]]] = {}
        self._verdicts: dict[str, Verdict] = {}
        self._approved: dict[str, int] = {}  # The largest approved value of each running total, by its key.
        self._recalled = Recalled({}, [], [], {})
        self._query = Query("", "", "", False, (), (), ())

    @property
    def has_rules(self) -> bool:
        return bool(self._rules)

    @property
    def has_sums(self) -> bool:
        return bool(self._query.sums) and not self._call.callee.is_replay

    def verdict(self, rule: Rule) -> Verdict | None:
        """Return a rule's verdict, or None if the rule was added to the policy after `fetch`."""
        return self._verdicts.get(rule.id) if rule in self._rules else None

    def totals(self) -> tuple[RuleTotal, ...]:
        totals = self._recalled.totals
        return tuple(
            RuleTotal(rule.id, entry.key, cast("Any", entry.period), entry.amount, totals[entry.key])
            for rule in self._rules
            if (rule.then, rule.mode) == ("approval", "enforce")
            and (entry := self._sums.get(rule.id))
            and entry.key in totals
        )

    def approve_up_to(self, key: str, total: int) -> None:
        self._approved[key] = min(total, self._approved.get(key, total))

    async def hear(self, session: str) -> None:
        """Store the person's prompt, so that rules can recognise typed values in this turn and in later turns.

        Forget the prompts of any earlier turns that this turn replaces, as after an edit.
        """
        arguments = self.scope["args"]
        prompt = arguments.get("prompt") if isinstance(arguments, dict) else None
        if isinstance(prompt, str) and self.scope["person"]["kind"] in ("person", ""):
            text, labels = origin.typed_text(prompt), dict(self._call.envelope.labels)
            key = turn_mark(labels["message"]) if "message" in labels else digest(text)
            items: Items = [(TYPED, mark, None) for mark in labels.get(REPLACED, "").split()]
            items.append((TYPED, key, encode(text)))
            await self._change(items, conversation=conversation_name(self._tenant, session))

    async def fetch(self) -> None:
        for rule in self._rules:
            try:
                self._prepare(rule)
            except AIPError as error:
                self._verdicts[rule.id] = verdict = failed(rule, error)
                if rule.total and rule.id not in self._sums and rule.mode == "enforce":
                    self.uncounted = verdict.failure
        if not self._lookups:
            return
        self._query = Query(
            self._conversation,
            self._id,
            self._reservation,
            self._call.callee.acts_once,
            tuple(dict.fromkeys(self._sums.values())),
            tuple(lookup for lookups in self._lookups.values() for _, lookup in lookups),
            tuple({_wanted(demand): None for demands in self._demands.values() for demand in demands}),
            self._call.callee.only_admits,
            self._needs.series(self._tenant) if self._sums else frozenset(),
            self._groups,
        )
        try:
            self._recalled = await self._memory.recall(self._query)
        except AIPError as error:
            if not self._only_logs:
                raise
            self._verdicts, self._lookups = {rule.id: failed(rule, error) for rule in self._rules}, {}
        else:
            self._verdicts |= self._judged(self._recalled.totals)

    def _prepare(self, rule: Rule) -> None:
        if rule.total:
            self._sums[rule.id] = self._sum_of(rule)
        if rule.origin is not None:
            arguments = (
                self.scope["args"] if isinstance(self.scope["args"], dict) else {"": self.scope["args"]}
            )
            defaults = with_defaults({}, self._call.callee.schema)
            self._demands[rule.id] = [
                *origin.demands(rule.origin, arguments, defaults, self._needs.kinds(rule))
            ][: origin.VALUES_MAX + 1]
        self._lookups[rule.id] = [(listed, self._lookup(listed)) for listed in self._needs.of(rule).lists]

    def _sum_of(self, rule: Rule) -> Sum:
        total, is_validated = rule.total, self._call.callee.is_validated
        assert total is not None
        amount = value_strictly(total.of, self.scope, is_validated=is_validated)
        # Reject negative amounts too, since they would let a call lower the running total.
        if type(amount) not in (int, float) or not 0 <= amount <= AMOUNT_MAX:
            raise UsageError(f"`{total.of}` is {amount!r:.40}, not a number from 0 to {AMOUNT_MAX:,}")
        session = (isinstance(rule, InheritedRule) and rule.conversation) or self._call.session
        conversation = conversation_name(self._tenant, session)
        group = {"conversation": conversation, "person": folded(self._person), "project": ""}
        for text in (key for key in total.by if key not in group):
            value = value_strictly(text, self.scope, is_validated=is_validated)
            if not isinstance(value, str | int | float):
                raise UsageError(
                    f"cannot group by `{text}`: it is neither text nor a number, so it names no sum to add the call's amount to"
                )
            # Normalise the value: the tool may treat `C17 ` as `c17`, so both must count toward the same total.
            group[text] = " ".join(unicodedata.normalize("NFKC", written(value)).casefold().split())
        name = sum_name(self._tenant, rule.plan, rule.capability, total, group)
        self._groups[name] = group
        period, millionths = PERIODS[total.per], in_millionths(amount)
        ends_with = conversation if "conversation" in total.by and not period else ""
        return Sum(name, millionths, period, ends_with, series_of(rule, self._tenant, rule.plan))

    def _lookup(self, listed: Listed) -> Lookup:
        values = []
        for path, scope_path in listed.joins:
            value: Any = self.scope
            for name in scope_path:
                value = value.get(name) if isinstance(value, dict) else None
            if type(value) not in (str, int, float):
                return Lookup(list_name(listed.root, listed.tool))
            values.append((path, value))
        return Lookup(list_name(listed.root, listed.tool), tuple(values))

    def _judged(self, totals: dict[str, int]) -> dict[str, Verdict]:
        results, verdicts = iter(self._recalled.found), {}
        vouched = dict(zip(self._query.wanted, self._recalled.vouched, strict=True))
        for rule in (candidate for candidate in self._rules if candidate.id in self._lookups):
            scope, note = dict(self.scope), ""
            failure = self._read_lists(rule, results, scope)
            if rule.total:
                total = 0 if self._call.callee.is_replay else totals[self._sums[rule.id].key]
                scope["total"], note = total / MILLIONTHS, would_be(total)
                failure = failure if total < SUM_MAX else UsageError("its total is too large")
            if (before := self._recalled.verdicts.get(self._needs.of(rule).digest)) is not None:
                verdict = Verdict(before)
            elif failure:
                verdict = failed(rule, failure)
            elif rule.origin is not None and (why := _unvouched(self._demands[rule.id], vouched)):
                verdict, note = Verdict(False), why
            else:
                verdict = verdict_of(rule, scope, self._call.callee.is_validated)
            is_cause = verdict.holds is (rule.then != "allow")
            verdicts[rule.id] = verdict._replace(note=note if is_cause else "")
        return verdicts

    def _read_lists(self, rule: Rule, results: Iterator[Found], scope: dict[str, Any]) -> UsageError | None:
        """Put the earlier calls that a rule reads into its `scope`, and return why they cannot be relied on, or None."""
        failure = None
        for listed, lookup in self._lookups[rule.id]:
            calls = next(results)
            read = scope.setdefault(listed.root, {})[listed.tool] = [
                *map(msgspec.msgpack.decode, calls.calls)
            ]
            if any(UNSEEN in call for call in read):
                failure = UsageError(
                    f"AIP has not seen the result of a call of {listed.tool}: let the framework run that tool, "
                    "in a durable capability, and let it return plain data"
                )
            if calls.is_cut and not (lookup.values and calls.calls):
                failure = UsageError(
                    f"`{listed.root}.{listed.tool}` has lost calls to its limits, such as {ITEMS_MAX:,} calls of a "
                    "tool: make the call again, or begin a new conversation"
                )
        return failure

    async def refused(self, *, asks: bool) -> None:
        name = list_name(DENIED, self._call.envelope.capability)
        items: Items = [(name, self._id, self._entry(asked=asks))] if name in self._needs.lists else []
        # An earlier attempt may have died inside `reserve` and left its amount reserved. Release that amount.
        more = [Release(self._reservation, "")] if self._recalled.is_reserved and self.has_sums else []
        await self._change(items, *more)

    async def reserve(self) -> bool:
        name = list_name(DENIED, self._call.envelope.capability)
        items: Items = [(name, self._id, None)] if name in self._needs.lists else []
        sums, once, totals = self._recalled.sums, self._query.acts_once, self._recalled.totals
        admits = self._call.callee.only_admits
        if self._call.callee.is_replay or not self._lookups or not (sums or once or admits):
            await self._change(items)
            return True
        verdicts = {
            self._needs.of(rule).digest: holds
            for rule in self._rules
            if (holds := self._verdicts[rule.id].holds) is not None
        }
        while True:
            actual = await self._change(
                items, Reserve(self._reservation, self._attempt, once, sums, totals, verdicts, admits)
            )
            if actual is None or actual == totals:
                return True
            if self._changes_verdict(actual):
                await self._change([], Release(self._reservation, self._attempt))
                return False
            totals = actual

    def _changes_verdict(self, totals: dict[str, int]) -> bool:
        """Return whether these newer totals exceed an approval, or change the verdict of a rule."""
        return any(totals[key] > most for key, most in self._approved.items()) or any(
            verdict.holds != self._verdicts[name].holds for name, verdict in self._judged(totals).items()
        )

    async def succeeded(self, answer: bytes | None) -> None:
        call, items = self._call, Items()
        # `only_admits` means that the tool was only permitted, and will run later. Until then, its amount stays reserved in the
        # rules' running totals.
        more = [Wait(self._reservation, self._attempt)] if call.callee.only_admits and self._lookups else []
        if self._needs.keeps_result(call.concern, call.envelope.capability):
            results = [codec.decode(answer) if answer else None]
            if call.callee.is_function:
                results = [] if call.callee.only_admits else result_in(results[0])
            results = [*map(_plain, results)]
            items += self._as_earlier(
                self._entry(result=results[0]) if results else self._entry(**{UNSEEN: True})
            )
            known = {
                digest(kind, value): None
                for kind, path in call.concern.vouches
                for value in origin.vouched_values(results, path)
            }
            items += [(KNOWN, key, b"") for key in [*known][:KNOWN_MAX]]
        await self._change(items, *more)

    async def failed(self, *, waits: bool, has_acted: bool) -> None:
        more: list[Change] = []
        if self.has_sums and (not has_acted or (waits and not self._query.acts_once)):
            more.append((Wait if has_acted else Release)(self._reservation, self._attempt))
        with suppress(AIPError):  # On failure the amount stays counted, which is the safe side.
            await self._change(
                self._as_earlier(None, only_unseen=True) if self._call.callee.is_function else [], *more
            )

    def _as_earlier(self, entry: bytes | None, *, only_unseen: bool = False) -> Items:
        """Return the items that add this call to the list `earlier`, which rule conditions read.

        If the call is repeated, the new record replaces the old one, so conditions read the newest.
        """
        call = self._call
        if (name := list_name(EARLIER, call.envelope.capability)) not in self._needs.lists:
            return []
        if call.callee.only_admits or only_unseen:
            return [(name, self._id, entry)]
        return [(name, self._id, None), (name, digest(call.agent, self.scope["args"]), entry)]

    def _entry(self, **more: Any) -> bytes:
        parts = {"agent": self._call.agent, "args": self.scope["args"], **more}
        return encode({name: part for name, part in parts.items() if _fits(part)})

    async def _change(self, items: Items, *more: Change, conversation: str = "") -> dict[str, int] | None:
        """Update the rules' stored state: remember `items` for the conversation, and apply the changes in `more`.

        Return the running totals by key, or None if nothing was changed.
        """
        items = [] if self._is_own_effect else items
        remembered = Remember(conversation or self._conversation, pseudonym(self._person), tuple(items))
        if self._is_clean_up or not (changes := [*more, remembered] if items else more):
            return None
        try:
            return await self._memory.change_memory(self._tenant, changes)
        except AIPError:
            if self._needs.only_logs or (self._only_logs and not items):
                return None
            raise


def _wanted(demand: Demand) -> Wanted:
    return Wanted(
        demand.value[: origin.PROMPT_CHARS_MAX + 1],
        tuple(digest(kind, demand.value) for kind in demand.kinds),
    )


def _unvouched(demands: Sequence[Demand], vouched: dict[Wanted, bool]) -> str:
    """Return a text that names an argument value of untrusted origin, or "" if the arguments pass.

    `demands` lists the values to check. `vouched` says for each whether the person typed it or a trusted tool returned it.
    """
    if len(demands) > origin.VALUES_MAX:
        return f"it has more than {origin.VALUES_MAX} values to check"
    for demand in demands:
        if not vouched[_wanted(demand)]:
            known = f"and is no known {' or '.join(demand.kinds)}" if demand.kinds else ""
            return f"`{demand.argument}` has {demand.value[:SHOWN_CHARS_MAX]!r}, which the person has not typed {known}".rstrip()
    return "" if any(demand.is_whole for demand in demands) else "no argument is typed by the person or known"


def _plain(result: Any) -> Any:
    """Return a result as JSON data. JSON text is parsed, since most MCP tools and many functions return that."""
    result = codec.as_json(result)
    if isinstance(result, str) and result.lstrip().startswith(("{", "[")):
        with suppress(ValueError, RecursionError):
            return msgspec.json.decode(result)
    return result


def _fits(value: Any) -> bool:
    try:
        return len(encode(value)) <= VALUE_BYTES_MAX
    except OverflowError, RecursionError, ValueError:
        return False
