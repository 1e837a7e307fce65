"""The rules on call arguments and on untrusted text, as stored in a policy's configuration (docs/guides/rules.md).

`rules_file.py` converts rules.yaml into `data.aip.config`, and `RuleBook` finds the rules that match a call. The guard evaluates
their conditions (`actors/guard/call_rules.py`), and passes the results to `policies/aip/rules.rego` as `input.conditions`.

A rule selects calls by patterns. A pattern is `CAPABILITY` or `AGENT.CAPABILITY`, and may end in `*`. It covers every spelling
of the capability, such as `get-sum` and `get_sum`.

If a rule restricts calls, a missed match would silently allow a call. So such a rule's patterns are matched more loosely. They
may also be a bare `AGENT`, begin with a service's name, use the agent's class name, or omit the prefix `tools.`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from ...base.formats.spelling import identity
from .decision import BundleRejected

RULES, UNTRUSTED_TEXT = "argument_rules", "untrusted_text"  # Keys of `data.aip.config`.
WRITE_RULE = "untrusted.write"
RULES_MAX = 500  # The maximum number of rules in one file, which is maintained by hand.
PATTERNS_MAX = 1_000
CONCERNS_MAX = 10_000  # The maximum number of (agent, capability) pairs whose matching rules are cached.
GROUPINGS = ("conversation", "person", "project")
EARLIER, DENIED = LISTS = "earlier", "denied"  # The names of a conversation's lists of calls.
TOOLS = "tools"
GROUPS = (f"{TOOLS}.", "models.", "effects.")
# The MCP requests other than `tools/call`, which only read.
MCP_READS = frozenset(
    {
        *("resources.read", "resources.list", "resources.templates.list", "resources.subscribe"),
        "subscriptions.listen",
        *("prompts.get", "prompts.list", "completion.complete", "tasks.get", "tasks.list", "tasks.result"),
    }
)

Patterns = Annotated[
    tuple[Annotated[str, Meta(pattern=r"\A(\*|[^\s*,]{1,256}\*?)\Z")], ...], Meta(max_length=PATTERNS_MAX)
]
Approvers = Annotated[
    tuple[Annotated[str, Meta(pattern=r"\A(user|role):[^\s:=,]{1,128}\Z")], ...],
    Meta(min_length=1, max_length=64),
]


Texts = Annotated[tuple[Annotated[str, Meta(min_length=1)], ...], Meta(min_length=1, max_length=8)]
Mode = Literal["enforce", "log"]


class Total(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A running sum of the expression `of` over a rule's calls, grouped by `by` (words from `GROUPINGS`, or expressions)."""

    of: str = "1"
    by: Texts
    per: Literal["day", "month", "ever"] = "ever"


class Rule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A rule on calls. It applies if `when` is true and `unless` is not. With `then: rego`, custom Rego decides the result."""

    name: Annotated[str, Meta(pattern=r"\A[A-Za-z][A-Za-z0-9_-]{0,63}\Z")]
    capability: Patterns
    when: str = ""
    unless: str = ""
    total: Total | None = None
    # Maps an argument's name to where its value must come from, such as `typed` by the person (`origin.py`).
    origin: dict[str, str] | None = None
    then: Literal["deny", "approval", "allow", "rego"]
    mode: Mode = "enforce"
    approvers: Approvers = ("role:operator",)
    message: Annotated[str, Meta(max_length=400)] = ""
    expires: str = "24h"
    exclude_requester: bool = False
    # True if the file says `exclude_requester: false`. Stored rules have that value whether it was written or not.
    allows_requester: bool | msgspec.UnsetType = msgspec.UNSET
    file: str = ""
    line: int = 0
    plan: str = ""  # The plan that declares the rule, or "" for the operator's policy.

    @property
    def id(self) -> str:
        """The rule's name in errors, approval requests and the audit log."""
        return f"plan.rules.{self.name}" if self.plan else f"rules.{self.name}"


class InheritedRule(Rule, frozen=True, kw_only=True):
    """A rule of a plan whose task or schedule has started the run, directly or through other runs."""

    depth: int  # 1 for the nearest such plan that has rules.
    suffix: str = ""  # Tells the rule from one of the same name in a nearer plan.
    conversation: str = ""  # The run that counts as the conversation in this rule's total.
    kinds: tuple[str, ...] = ()  # The kinds of trusted values that the rule's plan declares.

    @property
    def id(self) -> str:
        return f"plan.rules.{self.name}{self.suffix}"


class UntrustedText(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How calls that change something are treated after a run or conversation has read untrusted text.

    `sources`, `trusted`, `writes` and `reads` override which tools count as returning untrusted text, and as making changes.
    """

    then: Literal["approval", "deny", "allow"] = "approval"
    approvers: Approvers = ("role:operator",)
    expires: str = "24h"
    sources: Patterns = ()
    trusted: Patterns = ()
    writes: Patterns = ()
    reads: Patterns = ()
    # The result fields whose values are trusted, by kind, such as `tools.mail.contacts.result.email`.
    known: dict[str, Annotated[tuple[str, ...], Meta(max_length=PATTERNS_MAX)]] = {}
    mode: Mode = "enforce"


NO_TREATMENT = UntrustedText(then="allow")


class Verdict(NamedTuple):
    """The result of a rule for one call."""

    holds: bool | None  # None if the rule cannot be evaluated.
    failure: str = ""
    # An explanation for people: the rule's running total, or the argument whose origin is unknown.
    note: str = ""


class Concern(NamedTuple):
    """The rules that apply to one capability of one agent, and whether the capability returns untrusted text or writes."""

    rules: tuple[Rule, ...]
    exemptions: tuple[Rule, ...]  # The matching rules with `then: allow`.
    is_source: bool
    writes: bool
    vouches: tuple[
        tuple[str, tuple[str, ...]], ...
    ] = ()  # A (kind of value, path in the result) pair for each result field whose values are trusted.
    # Whether the capability counts as a write when the plan's own `untrusted` rules are applied.
    writes_for_plan: bool = False
    # The inherited `untrusted` rules under which the capability counts as a write, each with its plan's depth and own setting.
    inherited_untrusted: tuple[tuple[int, str, UntrustedText], ...] = ()


class RuleBook:
    """The rules in a bundle's data, with lookup by capability. The constructor raises `BundleRejected` if they are invalid."""

    def __init__(self, data: Mapping[str, Any]) -> None:
        config = config_of(data)
        try:
            self.rules = msgspec.convert(config.get(RULES, ()), tuple[Rule, ...])
            self.untrusted = msgspec.convert(config.get(UNTRUSTED_TEXT, {"then": "allow"}), UntrustedText)
        except msgspec.ValidationError as error:
            raise BundleRejected(f"invalid `{RULES}` or `{UNTRUSTED_TEXT}`: {error}") from None
        # A plan's own settings for untrusted text, which `BookWithPlan` fills in.
        self.plan_untrusted = NO_TREATMENT
        # The run that keeps the earlier calls and known values, if an inherited rule reads them.
        self.shared_conversation = ""
        self.tracks_untrusted = self.untrusted.then != "allow"
        self.holds_untrusted = self.tracks_untrusted and self.untrusted.mode == "enforce"
        self.excluding = tuple(rule.id for rule in self.rules if rule.exclude_requester)
        self.is_empty = not self.rules and not self.tracks_untrusted
        self._concerns: dict[tuple[Any, ...], Concern] = {}

    def concern(self, names: tuple[str, ...], capability: str, is_source: bool, writes: bool) -> Concern:
        """Return the rules that apply to `capability` of an agent. `names` holds all names by which the agent is known.

        `is_source` (it returns untrusted text) and `writes` (it makes changes) are the platform's classification of the
        capability, which the rules may override.
        """
        key = names, capability, is_source, writes
        if (concern := self._concerns.get(key)) is None:
            if len(self._concerns) >= CONCERNS_MAX:
                self._concerns.clear()
            concern = self._concerns[key] = self._find(*key)
        return concern

    def _find(self, names: Iterable[str], capability: str, is_source: bool, writes: bool) -> Concern:
        agents = _agents(names)
        writes &= TOOLS not in agents or capability not in MCP_READS

        def exempts(patterns: Iterable[str]) -> bool:
            return any(_matches(pattern, agents, capability) for pattern in patterns)

        listed = self.untrusted
        writes = restricts(listed.writes, agents, capability) or (writes and not exempts(listed.reads))
        return Concern(
            tuple(
                rule
                for rule in self.rules
                if rule.then != "allow" and restricts(rule.capability, agents, capability)
            ),
            tuple(rule for rule in self.rules if rule.then == "allow" and exempts(rule.capability)),
            restricts(listed.sources, agents, capability) or (is_source and not exempts(listed.trusted)),
            writes,
            tuple(
                (kind, path)
                for kind, fields in listed.known.items()
                for tool, path in map(known_field, fields)
                if exempts([tool])
            ),
            writes,
        )


def known_field(text: str) -> tuple[str, tuple[str, ...]]:
    """Split `PATTERN.result.PATH` into the pattern and the path. The pattern is "" if the text has another form."""
    pattern, separator, path = f"{text}.".partition(".result.")
    is_valid = separator and "*" not in pattern[:-1] + path
    return pattern if is_valid else "", tuple(filter(None, path.split(".")))


def config_of(data: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return `data.aip.config`, or an empty mapping if the policy has none."""
    root = data.get("aip")
    config = root.get("config") if isinstance(root, Mapping) else None
    return config if isinstance(config, Mapping) else {}


def _readings(pattern: str) -> list[tuple[str, str]]:
    """Return the ways to read a pattern as an agent's name and a capability.

    The name has one or two words. It begins the pattern (`AGENT.CAPABILITY`), or follows that of a service.
    """
    words, spans = pattern.split("."), ((0, 2),) if pattern.startswith(GROUPS) else ((0, 1), (1, 2), (1, 3))
    return [
        (identity(".".join(words[start:end])), rest)
        for start, end in spans
        if (rest := ".".join(words[end:]))
    ]


def restricts(patterns: Iterable[str], names: Iterable[str], capability: str) -> bool:
    """Return whether any of `patterns` covers `capability` of the agent that has `names`.

    This uses the loose matching for rules that restrict calls, which the module's docstring describes.
    """
    agents = _agents(names)
    grouped = [name for name in agents if name.startswith(GROUPS)]
    spellings = {identity(name) for name in (*agents, *(name.partition(".")[2] for name in grouped))}
    for pattern in patterns:
        if pattern in agents or _matches(pattern, agents, capability):
            return True
        if (
            pattern.startswith(GROUPS)
            and pattern.endswith("*")
            and any(name.startswith(pattern[:-1]) for name in grouped)
        ):
            return True
        if any(name in spellings and _matches(rest, (), capability) for name, rest in _readings(pattern)):
            return True
    return False


def _agents(names: Iterable[str]) -> set[str]:
    """Return an agent's `names` without their `@version`.

    Also include `tools` for `tools.NAME`, and `models` for `models.NAME`.
    """
    agents = {name.partition("@")[0] for name in names}
    return agents | {name.partition(".")[0] for name in agents if name.startswith((f"{TOOLS}.", "models."))}


def _matches(pattern: str, agents: Iterable[str], capability: str) -> bool:
    wanted = [pattern[len(name) + 1 :] for name in agents if name != TOOLS and pattern.startswith(f"{name}.")]
    # A `tools.…` pattern is never compared with the bare tool name. Otherwise one tool server could match the pattern for
    # another server by naming its tool `tools.OTHER.TOOL`.
    if not pattern.startswith(f"{TOOLS}."):
        wanted.append(pattern)
    elif pattern == f"{TOOLS}.*":
        return TOOLS in agents
    name = identity(capability)
    # The pattern `get_*` must match the prefix `get_`, but `identity` would strip the trailing `_`. So append an "x" before
    # normalising the prefix, and remove the "x" afterwards.
    return any(
        name.startswith(identity(f"{candidate[:-1]}x")[:-1])
        if candidate.endswith("*")
        else name == identity(candidate)
        for candidate in wanted
    )
