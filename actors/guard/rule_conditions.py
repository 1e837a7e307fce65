"""Checks and evaluates the conditions of a policy's rules, in the expression language of plans."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from aip.base.formats.text_file import nearest
from aip.base.principals import address_parts, is_address, is_same, spellings_by, unlisted_spelling
from aip.errors import AIPError, UsageError
from aip.governance.policy.bundle import Bundle
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.origin import ROLES
from aip.governance.policy.rules import GROUPINGS, LISTS, Rule, RuleBook, Verdict, known_field
from aip.governance.policy.spellings import texts_in

# The maximum number of different spellings of the person's address in one call's arguments. Each costs an evaluation.
SPELLINGS_MAX = 8
# `call.args` is always `args`. `effect.args` differs from them only for a `ctx.effect` with a function.
CALL, EFFECT = "call", "effect"
ROOTS, REMEMBERED = ("args", CALL, EFFECT, "person", "now"), ("total", *LISTS)
PERSON = ("id", "kind", "issuer", "roles", "attributes")
HINT = (
    "a condition reads args.NAME, effect.args.NAME, call.args.NAME, person.id, person.kind, person.issuer, "
    "person.roles, person.attributes, now, total, earlier.TOOL and denied.TOOL"
)
CONNECTORS = ("effects.", "http.", "smtp.")


def argument_scope(arguments: Any, of_effect: Any = None) -> dict[str, Any]:
    """Return the variables through which conditions read arguments. `of_effect` has those of a `ctx.effect`."""
    return {
        "args": arguments,
        CALL: {"args": arguments},
        EFFECT: {"args": arguments if of_effect is None else of_effect},
    }


def check_conditions(bundle: Bundle) -> None:
    """Raise `BundleRejected` for the first rule that cannot be evaluated as it is written."""
    check_book(RuleBook(bundle.data))


def check_book(book: RuleBook) -> None:
    for kind, fields in book.untrusted.known.items():
        if kind in ROLES or not all(known_field(field)[0] for field in fields):
            raise BundleRejected(
                f"invalid `untrusted.known.{kind}`",
                hint=f"use a name other than {', '.join(ROLES)}, and write each field as TOOL.result.FIELD",
            )
    for rule in book.rules:
        try:
            _check_rule(rule, book)
        except AIPError as error:
            place = f"{rule.file}:{rule.line}" if rule.file else rule.name
            raise BundleRejected(f"{place}: {error.message}", hint=error.hint or HINT) from None


def _check_rule(rule: Rule, book: RuleBook) -> None:
    read = _names_in((rule.when, rule.unless), (*ROOTS, *REMEMBERED))
    if ("total" in read) != bool(rule.total):
        problem = "no condition reads `total`" if rule.total else "the rule has no `total` to read"
        raise UsageError(
            problem, hint="write both `total: {of: args.usd, by: person, per: day}` and `when: total > 500`"
        )
    if rule.total:
        _names_in((rule.total.of, *(key for key in rule.total.by if key not in GROUPINGS)), ROOTS)
    if rule.origin is not None and rule.then != "allow":
        raise UsageError(f"`origin` has no effect with `then: {rule.then}`", hint="write `then: allow`")
    roles = (*ROLES, *book.untrusted.known)
    for role in (rule.origin or {}).values():
        if role not in roles:
            hint = f"known are {', '.join(roles)}; `untrusted.known` defines further ones"
            raise UsageError(f"unknown role {role!r:.80}", hint=nearest(role, roles) or hint)
    remembers = rule.origin is not None or not read.isdisjoint(LISTS)
    for pattern in rule.capability if remembers else ():
        if pattern.startswith(CONNECTORS):
            raise UsageError(
                f"invalid rule: it uses earlier calls or prompts, so it cannot judge the connector `{pattern}`",
                hint="apply the rule to the capability that performs this effect instead",
            )


def _names_in(texts: Iterable[str], allowed: Collection[str]) -> set[str]:
    from aip.orchestration.expressions.conditions import (
        compiled,  # Policies without rules do not need this engine.
    )

    paths = [reference.path for text in filter(None, texts) for reference in compiled(text).references]
    for root, *rest in paths:
        is_unknown = (root == "person" and rest and rest[0] not in PERSON) or (root in LISTS and not rest)
        is_unknown = is_unknown or (root in (CALL, EFFECT) and rest[:1] != ["args"])
        if root not in allowed or is_unknown:
            raise UsageError(f"unknown name `{'.'.join((root, *rest))}`", hint=HINT)
    return {path[0] for path in paths}


def verdict_of(rule: Rule, scope: Mapping[str, Any], is_validated: bool) -> Verdict:
    try:
        return Verdict(_applies(rule, scope, is_validated))
    except AIPError as error:
        return failed(rule, error)


def failed(rule: Rule, error: AIPError) -> Verdict:
    return Verdict(None, f"the rule {rule.name} cannot be evaluated: {error.message[:400]}")


def _applies(rule: Rule, scope: Mapping[str, Any], is_validated: bool) -> bool:
    """Return whether a rule applies, ignoring letter case in the person's e-mail address.

    The person's address may be `Ada@x.com`, while a condition spells it `ada@x.com`. So each condition is evaluated with both
    spellings. If the results differ, the condition matched one spelling, and that result wins. To find the winner, the
    condition is evaluated with a third spelling that matches nothing. The opposite of this third result wins.

    Spellings that occur in the call's arguments are tried too, but can only make a rule stricter.
    """
    from aip.orchestration.expressions.strict_conditions import holds_strictly

    person = scope.get("person") or {}
    own = person.get("id", "")

    def holds_for(text: str, id: str) -> bool:
        variables = scope if id == own else {**scope, "person": {**person, "id": id}}
        return holds_strictly(text, variables, is_validated=is_validated)

    def holds(text: str, id: str) -> bool:
        ids = spellings_by(address_parts([text]), id) if "@" in id else [id]
        results = {holds_for(text, spelling) for spelling in dict.fromkeys((id, ids[-1]))}
        return results.pop() if len(results) == 1 else not holds_for(text, unlisted_spelling([id, *ids]))

    def applies(id: str) -> bool:
        conditions = (rule.when, True), (rule.unless, False)
        return all(holds(text, id) is wanted for text, wanted in conditions if text)

    if applies(own):
        return True
    if rule.then == "allow" or not is_address(own) or "person" not in f"{rule.when} {rule.unless}":
        return False
    others = _spellings_in([scope["args"], scope.get(EFFECT)], own)
    return any(map(applies, others)) and not applies(unlisted_spelling([own, *others]))


def _spellings_in(arguments: Any, id: str) -> list[str]:
    """Return the other spellings of an id that occur as arguments, in full or as a bare address. Raises `UsageError`."""
    ids = (id[: -len(text)] + text for text in texts_in(arguments) if len(text) <= len(id) and "@" in text)
    spellings = sorted({spelling for spelling in ids if spelling != id and is_same(spelling, id)})
    if len(spellings) > SPELLINGS_MAX:
        raise UsageError(
            f"too many spellings: the arguments capitalise the person's address in {len(spellings):,} ways, limit {SPELLINGS_MAX}"
        )
    return spellings
