"""Parses rules.yaml into a plan's rules, or into a configuration for the policy that ships with AIP."""

from __future__ import annotations

import copy
import re
import unicodedata
from collections.abc import Collection, Mapping
from typing import Any, NoReturn, TypeVar

import msgspec
import yaml

from ...base.formats.amounts import duration_s
from ...base.formats.text_file import NotText, decoded, nearest, stray_in
from .config_faults import FREE
from .data_file import parse
from .decision import BundleRejected
from .plan_rules import PlanRules
from .rules import RULES, RULES_MAX, UNTRUSTED_TEXT, Patterns, Rule, Total, UntrustedText

BYTES_MAX = 2**20  # The file is written by hand, so it is small.
PLAN_KEYS = ("rules", "untrusted", "runtime_tools")  # `runtime_tools` is only used to validate a plan.
KEYS = ("base", *PLAN_KEYS, "settings")
BASES = ("laptop", "strict")
_LISTS = ("capability", "approvers", "sources", "trusted", "writes", "reads")
_UNUSED: tuple[tuple[str, Any], ...] = (
    ("total", None),
    ("origin", None),
    ("mode", "enforce"),
    ("known", {}),
    ("plan", ""),
)
_DERIVED = ("file", "line", "plan", "allows_requester")  # No file has these keys of a rule.
_FORMS = {
    **dict.fromkeys(_LISTS, "write capabilities such as refund, support.refund or [tools.mail.send_*]"),
    "approvers": "write persons and roles such as [role:editor, user:ada]",
    "name": "write letters, digits, - and _",
    "then": "write deny, approval or allow",
    "message": "write a text of up to 400 characters",
    "mode": "write enforce or log",
    "total": "write for example {of: args.usd, by: args.customer, per: day}",
    "of": "write an expression such as args.usd, or leave it out to count the calls",
    "by": "write conversation, person, project, an expression such as args.customer, or a list of them",
    "per": "write day, month or ever",
    "origin": "give arguments their roles, as in {to: typed, body: text, date: free}",
    "known": "name the fields of each kind, as in {contact: [tools.mail.search_contacts.result.email]}",
    "exclude_requester": "write true or false",
    "expires": "write a duration such as 24h",
    **dict.fromkeys(("when", "unless"), "write a condition such as args.usd > 500"),
}

Place = tuple[str | int, ...]
S = TypeVar("S")
T = TypeVar("T", Rule, UntrustedText)


class RulesFile:
    """A parsed rules.yaml. Any fault raises `BundleRejected` with its line number."""

    def __init__(self, name: str, body: bytes, *, is_of_plan: bool = False) -> None:
        self._name = name
        if len(body) > BYTES_MAX:
            raise BundleRejected(f"{name} is larger than {BYTES_MAX} bytes")
        try:
            text = self._text = decoded(body)
            # `parse` must precede `yaml.compose`: it limits nesting and aliases.
            self._given = parse(name, text.encode())
            self._root = yaml.compose(text, yaml.CSafeLoader)
        except (NotText, yaml.YAMLError) as error:
            raise BundleRejected(f"{name} cannot be read: {error}", hint="save it as UTF-8") from None
        except BundleRejected as error:
            error.hint = "indent with spaces, and quote a value that begins with ! * or ', or contains `: `"
            mark = getattr(error.__cause__, "problem_mark", None)
            # A no-break space after a key makes the parser stumble only in the next line.
            for line in (mark.line + 1, mark.line) if mark else ():
                if stray := stray_in(self._text.split("\n"), line):
                    raise BundleRejected(
                        f"{name}:{line}:{stray.column}: not YAML: here is {stray.message}", hint=stray.hint
                    ) from None
            raise
        if is_of_plan:
            return
        self._check_keys((), self._given, KEYS)
        self.base: str = self._given.get("base", "")
        if "base" in self._given and self.base not in BASES:
            self._refuse(("base",), f"unknown base {self.base!r:.80}", "write laptop or strict")

    def applied_to(self, config: Mapping[str, Any]) -> dict[str, Any]:
        """Return a copy of `config` with this file's settings and rules applied."""
        rule_config = {key: config[key] for key in (RULES, UNTRUSTED_TEXT) if key in config}
        others = {key: value for key, value in config.items() if key not in rule_config}
        merged = self._merged(("settings",), others, self._given.get("settings", {})) | rule_config
        if "rules" in self._given:
            merged[RULES] = [*map(_as_data, self._rules(self._given["rules"]))]
        if "untrusted" in self._given:
            section = self._given["untrusted"]
            section = section if isinstance(section, dict) else {"then": section}
            if isinstance(section.get("known"), dict):
                section = section | {
                    "known": {kind: _listed(fields) for kind, fields in section["known"].items()}
                }
            untrusted = self._convert(("untrusted",), section, UntrustedText, config.get(UNTRUSTED_TEXT, {}))
            if section.get("known") and not any("origin" in rule for rule in merged.get(RULES, ())):
                hint = "add a rule such as {capability: send_email, origin: {to: contact}, then: allow}"
                self._refuse(("untrusted", "known"), "`known` has no effect: no rule has `origin`", hint)
            merged[UNTRUSTED_TEXT] = _as_data(untrusted)
        return merged

    def for_plan(self, plan: str, setting: str) -> tuple[PlanRules, tuple[str, ...]]:
        """Return this file's rules for the plan named `plan`, and the tool names that the file lists under `runtime_tools`.

        `setting` is the plan's option for writes after untrusted text: `deny`, `approval …` or "".
        """
        for key in ("base", "settings") if isinstance(self._given, dict) else ():
            if key in self._given:
                hint = "keep it in another file, which an operator loads with `aip policy reload`"
                self._refuse((key,), f"`{key}` changes the platform's policy, which a plan cannot do", hint)
        self._check_keys((), self._given, PLAN_KEYS)
        config = self.applied_to({})
        rules = msgspec.convert(config.get(RULES, ()), tuple[Rule, ...])
        for number, rule in enumerate(rules):
            if rule.then == "rego":
                self._refuse(
                    ("rules", number, "then"), "a plan has no Rego to read `then: rego`", _FORMS["then"]
                )
        plan_rules = PlanRules(plan, rules, setting=setting)
        if UNTRUSTED_TEXT in config:
            section = self._given["untrusted"]
            if (
                isinstance(section, dict)
                and "approvers" in section
                and (setting == "deny" or setting.split()[1:])
            ):
                problem = "`approvers` has no effect beside the plan's own `untrusted`"
                self._refuse(("untrusted", "approvers"), problem, "remove one of the two")
            plan_rules = msgspec.structs.replace(
                plan_rules, untrusted=msgspec.convert(config[UNTRUSTED_TEXT], UntrustedText)
            )
        try:
            return plan_rules, msgspec.convert(_listed(self._given.get("runtime_tools", ())), Patterns)
        except msgspec.ValidationError:
            self._refuse(
                ("runtime_tools",), "invalid `runtime_tools`", "write names such as [refund, send_email]"
            )

    def _rules(self, given: Any) -> list[Rule]:
        if not isinstance(given, list) or len(given) > RULES_MAX:
            problem = f"`rules` must be a list of up to {RULES_MAX} rules"
            self._refuse(("rules",), problem, "begin each rule with `- capability:`")
        rules: dict[str, Rule] = {}
        for number, fields in enumerate(given):
            place = "rules", number
            defaults = {"name": f"rule_{number + 1}", "file": self._name, "line": self._line(place)}
            if isinstance(fields, dict) and "total" in fields:
                fields["total"] = self._total((*place, "total"), fields["total"])
            rule = self._convert(place, fields, Rule, defaults)
            if rule.name in rules:
                self._refuse(place, f"a second rule is named {rule.name}", "give each rule its own name")
            for key in ("capability", "when", "unless"):
                if key in fields and not fields[key]:
                    self._refuse((*place, key), f"`{key}` is empty", _FORMS[key])
                # YAML reads a `!` followed by a space as a tag, and silently drops it.
                if key in fields and self._is_tagged((*place, key)):
                    self._refuse((*place, key), f"`{key}` begins with !", "put the condition in quotes")
            rules[rule.name] = msgspec.structs.replace(rule, message=rule.message or _message(rule))
        return list(rules.values())

    def _total(self, place: Place, given: Any) -> dict[str, Any]:
        if not isinstance(given, dict):
            self._refuse(place, f"invalid `total`: {given!r:.80}", _FORMS["total"])
        self._check_keys(place, given, Total.__struct_fields__)
        given = given | {key: _listed(given[key]) for key in given.keys() & {"by"}}
        given |= {"of": str(given["of"])} if type(given.get("of")) in (int, float) else {}
        self._converted(place, {"by": ["project"], **given}, Total)
        if "by" not in given:
            line = yaml.safe_dump(
                {**given, "by": "project"}, default_flow_style=True, sort_keys=False, width=BYTES_MAX
            )
            self._refuse(
                place,
                f"`by` is missing: for one sum of all calls, write `total: {line.strip()}`",
                "for separate sums, write by: person, by: conversation, or an expression such as by: args.customer",
            )
        return dict(given)

    def _converted(self, place: Place, given: Mapping[str, Any], kind: type[S]) -> S:
        try:
            return msgspec.convert(given, kind)
        except msgspec.ValidationError as error:
            key = re.findall(r"(?:`\$\.|field `)(\w+)", str(error))[-1]
            problem = f"invalid `{key}`: {given[key]!r:.80}" if key in given else f"`{key}` is missing"
            self._refuse((*place, key), problem, _FORMS.get(key, str(error)))

    def _convert(self, place: Place, given: Any, kind: type[T], known: Mapping[str, Any]) -> T:
        self._check_keys(place, given, [key for key in kind.__struct_fields__ if key not in _DERIVED])
        single = {key: [given[key]] for key in _LISTS if isinstance(given.get(key), str)}
        allows = {"allows_requester": True} if given.get("exclude_requester") is False else {}
        parsed = self._converted(place, {**known, **given, **single, **allows}, kind)
        for key in _LISTS:
            # Refuse look-alike or invisible characters, since a name with them would silently match no call.
            for name in getattr(parsed, key, ()):
                if not name.isprintable() or not unicodedata.is_normalized("NFKC", name):
                    self._refuse(
                        (*place, key), f"{name!a} has look-alike or invisible characters", "type it again"
                    )
        if not duration_s(parsed.expires):
            self._refuse((*place, "expires"), f"invalid `expires`: {parsed.expires!r:.80}", _FORMS["expires"])
        for key in ("approvers", "expires", "exclude_requester"):
            if key in given and parsed.then != "approval":
                self._refuse((*place, key), f"`{key}` has no effect with `then: {parsed.then}`", "remove it")
        return parsed

    def _merged(self, place: Place, base: Mapping[str, Any], given: Any) -> dict[str, Any]:
        """Merge `given` into `base`. Maps are merged key by key, and other values are replaced."""
        self._check_keys(place, given, given if ".".join(map(str, place[1:])) in FREE else base)
        return dict(base) | {
            key: self._merged((*place, key), base[key], value) if isinstance(base.get(key), dict) else value
            for key, value in given.items()
        }

    def _check_keys(self, place: Place, given: Any, known: Collection[str]) -> None:
        if not isinstance(given, dict):
            self._refuse(place, "expected keys with values", "docs/guides/rules.md has examples")
        for key in given:
            if key not in known:
                hint = nearest(key, known) or f"known are {', '.join(known)}"
                self._refuse((*place, key), f"unknown key {key!r:.80}", hint)

    def _node(self, place: Place) -> Any:
        """Return the YAML node at this path, or its nearest ancestor if it does not exist."""
        node = self._root
        for part in place:
            if isinstance(node, yaml.MappingNode):
                node = next((value for key, value in node.value if key.value == part), node)
            elif isinstance(node, yaml.SequenceNode) and isinstance(part, int):
                node = node.value[part]
        return node

    def _is_tagged(self, place: Place) -> bool:
        return bool(re.compile(r"(&\S+\s+)?!\s").match(self._text, self._node(place).start_mark.index))

    def _line(self, place: Place) -> int:
        return 1 if self._root is None else int(self._node(place).start_mark.line) + 1

    def _refuse(self, place: Place, problem: str, hint: str) -> NoReturn:
        raise BundleRejected(f"{self._name}:{self._line(place)}: {problem}", hint=hint)


class InlineRules(RulesFile):
    """Rules written inline in a plan. The plan's parser has already parsed them and refused YAML tags."""

    def __init__(self, name: str, given: Any, lines: Mapping[Place, int]) -> None:
        self._name, self._lines = name, lines
        self._given = copy.deepcopy(given if isinstance(given, dict) else {"rules": given})

    def _is_tagged(self, place: Place) -> bool:
        return False

    def _line(self, place: Place) -> int:
        return self._lines[place] if place in self._lines else self._line(place[:-1])


def _as_data(made: Rule | UntrustedText) -> dict[str, Any]:
    """Convert a rule to plain data.

    Unused optional keys are omitted, so that a release that adds a key does not change the bundle built from the same file.
    """
    return {key: value for key, value in msgspec.to_builtins(made).items() if (key, value) not in _UNUSED}


def _listed(given: Any) -> Any:
    return [given] if isinstance(given, str) else given


def _message(rule: Rule) -> str:
    words = [f"{key} {text}" for key, text in (("when", rule.when), ("unless", rule.unless)) if text]
    condition = "".join(f" {word}" for word in " ".join(words).split())[:300]
    if rule.then == "approval":
        return f"This needs an approval{condition}. May it be done?"
    return f"this call is denied{condition}" if rule.then == "deny" else ""
