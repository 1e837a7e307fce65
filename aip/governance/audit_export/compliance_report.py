"""Builds compliance reports from the audit log.

For each clause of a law or standard, a report gives the log's evidence and how to check it. The report also says what the log
does not show.

A log is evidence of events. It does not show intent, a complete risk analysis, or what people understood. So no report says
"compliant". Clauses are paraphrased and name their source (`compliance_clauses.py`), but only the original text is
authoritative. A report is built in these steps:

    entries -> log_facts -> report -> render_markdown | render_html

`log_facts` counts the entries in one pass. Counts are exact. Lists have a length limit, and say what they omit. Reports escape
all text from the log, since agents choose some of that text.

An HTML report is a single file. It has no scripts and loads nothing. Its content security policy permits only its own style
sheet, identified by a hash. Text from the log is never part of an attribute, a style or a URL.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from html import escape

from ..audit import entry_fields
from ..audit.entry_fields import Entry, Selection
from .export import Revision, Tally

DAY_S = 86_400
SIX_MONTHS_DAYS = 183  # Articles 19(1) and 26(6) of the EU AI Act require keeping logs for six months.
LISTED_MAX = 200  # The maximum number of kill orders, and of decisions, listed. Totals remain exact.
# The most undecided approvals, and the most unfinished effects, that a report tracks (about 20 MB).
OPEN_MAX = 100_000
ANY_TIME = Selection()
KINDS_MAX = 500  # The maximum number of entry kinds counted separately. The platform writes about 40.


@dataclass(frozen=True, slots=True)
class StopOrder:
    """A kill order as recorded in the audit log."""

    at: float
    target: str
    by: str
    reason: str
    level: str
    """The order's severity, from throttle to lockdown (docs/reference/semantics.md)."""
    lifted: bool
    recorded_after_s: float | None
    """The delay between the order and its log entry. The order was already in force (docs/reference/semantics.md, K1)."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A person's decision to approve or deny at an approval gate."""

    at: float
    run: str
    task: str
    by: str
    decision: str
    waited_s: float | None


@dataclass(slots=True)
class LogFacts:
    tally: Tally = field(default_factory=Tally)
    kinds: Counter[str] = field(default_factory=Counter)
    refusals: Counter[str] = field(default_factory=Counter)
    persons: Counter[str] = field(default_factory=Counter)
    """The number of actions by people, by kind of entry."""
    calls: int = 0
    admitted: int = 0
    agents: set[str] = field(default_factory=set)
    """The agent types that the entries mention, without the agents' keys."""
    stop_orders: list[StopOrder] = field(default_factory=list)
    stop_orders_total: int = 0
    lifted_total: int = 0
    decisions: list[Decision] = field(default_factory=list)
    decisions_total: int = 0
    effects_open: int = 0
    """The number of effects that began in this period without a recorded end: still running, or with an unknown outcome."""
    longest_silence_s: float = 0.0
    revision_before: Revision | None = None
    _gates: dict[tuple[str, str], float] = field(default_factory=dict)
    _effects: set[tuple[str, str]] = field(default_factory=set)
    _latest: float | None = None

    def count(self, entry: Entry) -> None:
        kind, at = str(entry["kind"]), float(entry["at"])
        self.tally.entry(entry)
        self.kinds[kind if kind in self.kinds or len(self.kinds) < KINDS_MAX else "(other kinds)"] += 1
        if self._latest is not None:
            self.longest_silence_s = max(self.longest_silence_s, at - self._latest)
        self._latest = at if self._latest is None else max(self._latest, at)
        for address in entry_fields.agents_of(entry):
            if len(self.agents) < OPEN_MAX:
                self.agents.add(address.partition("/")[0].partition("@")[0])
        if entry_fields.is_refusal(entry):
            # The gateway sums equal refusals in one entry.
            number = entry_fields.detail_of(entry).get("count", 1) if kind == "gateway.refused" else 1
            self.refusals[entry_fields.code_of(entry) or kind] += number
        self.calls += sum(1 for _ in entry_fields.rows_of(entry))
        admitted = entry_fields.detail_of(entry).get("admitted")
        self.admitted += admitted if kind == "flush" and isinstance(admitted, int) else 0
        if entry_fields.person_of(entry):
            self.persons[kind] += 1
        self._effect(entry, kind)
        self._oversight(entry, kind, at)

    def _effect(self, entry: Entry, kind: str) -> None:
        if not kind.startswith("effect."):
            return
        key = (str(entry["subject"]), entry_fields.text_of(entry, "key"))
        if kind == "effect.begun" and len(self._effects) < OPEN_MAX:
            self._effects.add(key)
        elif kind in ("effect.done", "effect.failed", "effect.kept") or (kind == "effect.refused" and key[1]):
            self._effects.discard(key)
        elif kind == "effect.refused":
            # This `effect.refused` entry names the effect, but lacks the idempotency key that would identify its start. So
            # treat all of the agent's unfinished effects with that name as ended.
            name = entry_fields.text_of(entry, "effect")
            self._effects -= {
                begun for begun in self._effects if begun[0] == key[0] and begun[1].startswith(f"{name}:")
            }
        self.effects_open = len(self._effects)

    def _oversight(self, entry: Entry, kind: str, at: float) -> None:
        run, task, by = (
            entry_fields.run_of(entry),
            entry_fields.text_of(entry, "task"),
            entry_fields.person_of(entry),
        )
        if kind == "gate.opened" and len(self._gates) < OPEN_MAX:
            self._gates[(run, task)] = at
        elif kind == "run.decide":
            opened = self._gates.pop((run, task), None)
            self.decisions_total += 1
            if len(self.decisions) < LISTED_MAX:
                decision = entry_fields.text_of(entry, "decision") or "decided"
                self.decisions.append(
                    Decision(at, run, task, by, decision, None if opened is None else at - opened)
                )
        elif kind in ("kill", "kill.lifted"):
            lifted = kind == "kill.lifted"
            self.lifted_total += lifted
            self.stop_orders_total += not lifted
            if len(self.stop_orders) < LISTED_MAX:
                ordered = entry_fields.detail_of(entry).get("ordered_at")
                after = at - ordered if isinstance(ordered, int | float) else None
                # An order recorded without a level is a terminate order.
                level = entry_fields.text_of(entry, "level") or "terminate"
                why = entry_fields.reason_of(entry)
                self.stop_orders.append(StopOrder(at, str(entry["subject"]), by, why, level, lifted, after))


def log_facts(entries: Iterable[Entry], selection: Selection = ANY_TIME) -> LogFacts:
    """Count the entries in the time range of `selection`.

    Also find which policy revision was in force at the start of that range.
    """
    facts = LogFacts()
    for entry in entries:
        if selection.in_time(entry):
            facts.count(entry)
        elif not facts.tally.entries and (revision := entry_fields.revision_of(entry)):
            facts.revision_before = Revision(int(entry["index"]), float(entry["at"]), revision)
    return facts


@dataclass(frozen=True, slots=True)
class LogState:
    """The state of the log when the report was made."""

    origin: str
    size: int
    root: str
    verified: bool
    problems: tuple[str, ...]
    trusted_key: bool
    """Whether the checkpoint was verified with a key that the user supplied, rather than the key stored beside the log."""
    witnesses: int
    oldest_at: float | None
    """The time of the oldest retained entry in the whole log."""
    dropped: int
    """The number of entries that retention dropped. Their hashes are kept."""


@dataclass(frozen=True, slots=True)
class Basis:
    """The input of a compliance report: the log's counts and state, the period, and the report's author and creation time."""

    facts: LogFacts
    standing: LogState
    since: float | None
    until: float | None
    made_at: float
    made_by: str


@dataclass(frozen=True, slots=True)
class Clause:
    """A paraphrased clause of a law or standard, with the function that finds its evidence in the log."""

    name: str
    asks: str
    shows: Callable[[Basis], list[str]]
    check: tuple[str, ...]
    not_shown: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Framework:
    key: str
    title: str
    source: str
    applies: str
    clauses: tuple[Clause, ...]


@dataclass(frozen=True, slots=True)
class Finding:
    """A clause of a law or standard, with the evidence that the log has for it."""

    name: str
    asks: str
    shows: tuple[str, ...]
    check: tuple[str, ...]
    not_shown: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ComplianceReport:
    framework: Framework
    basis: Basis
    findings: tuple[Finding, ...]


CAUTION = (
    "This report counts what an audit log holds. It is evidence for an assessment, not an assessment, a certificate or legal "
    "advice. Whether a system is subject to a clause, and whether a measure is sufficient, is for people to judge."
)


def report(framework: Framework, basis: Basis) -> ComplianceReport:
    findings = (
        Finding(clause.name, clause.asks, tuple(clause.shows(basis)), clause.check, clause.not_shown)
        for clause in framework.clauses
    )
    return ComplianceReport(framework, basis, tuple(findings))


# What the log shows ---------------------------------------------------------------------------------------------------


def moment(at: float | None) -> str:
    if at is None:
        return "never"
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.3g} s"
    if seconds < 2 * 3_600:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3_600:.0f} h" if seconds < 2 * DAY_S else f"{seconds / DAY_S:.0f} days"


def count(number: int, singular: str, many: str = "") -> str:
    return f"{number:,} {singular if number == 1 else many or singular + 's'}"


def recording(basis: Basis) -> list[str]:
    """Return report lines on the number of recorded events, their period, and gaps."""
    facts, tally = basis.facts, basis.facts.tally
    lines = [
        f"{count(tally.entries, 'entry', 'entries')} of {count(len(facts.kinds), 'kind')}, from {moment(tally.first_at)} to "
        f"{moment(tally.last_at)}.",
        f"{count(facts.calls, 'call')} recorded one by one, {count(facts.admitted, 'admitted message')} recorded as counts with "
        "Merkle roots.",
        f"Longest time without any entry: {duration(facts.longest_silence_s)}.",
    ]
    lost = count(tally.lost, "entry", "entries")
    lines.append(
        f"{lost} that producers numbered never reached the log; each gap is an entry itself."
        if tally.lost
        else "No gap in what producers numbered."
    )
    return lines


def integrity(basis: Basis) -> list[str]:
    standing = basis.standing
    whose = (
        "a key that was handed in" if standing.trusted_key else "the key beside the log, which proves less"
    )
    lines = [
        f"The log {standing.origin} had {count(standing.size, 'entry', 'entries')} at its last signed checkpoint, root "
        f"{standing.root}.",
        f"Hash chain, Merkle tree and checkpoint {'hold' if standing.verified else 'DO NOT HOLD'}, checked with {whose}.",
        f"{count(standing.witnesses, 'witness', 'witnesses')} cosigned that checkpoint.",
    ]
    return lines + [f"Found: {problem}" for problem in standing.problems]


def situations(basis: Basis) -> list[str]:
    """Return report lines on events that may indicate risk: refusals, failures and unplanned terminations."""
    facts = basis.facts
    refused = ", ".join(f"{code} {number:,}" for code, number in facts.refusals.most_common(10)) or "none"
    failures = {
        kind: number
        for kind, number in sorted(facts.kinds.items())
        if kind.endswith(
            ("failed", ".lost", "_expired", ".gave_up", ".escalated", "blocked_loop", ".killed_blocked")
        )
    }
    failed = ", ".join(f"{kind} {number:,}" for kind, number in failures.items()) or "none"
    return [f"Refusals by code: {refused}.", f"Failures by kind: {failed}."]


def changes(basis: Basis) -> list[str]:
    """Return report lines on which policy revisions were in force, and since when."""
    before, since = basis.facts.revision_before, basis.facts.tally.revisions
    lines = [
        f"Policy revision {active.revision} in force since {moment(active.at)} (entry {active.index})."
        for active in ([before] if before else []) + since
    ]
    return lines if since else [*lines, "No activation of a policy in this time."]


def operation(basis: Basis) -> list[str]:
    kinds, facts = basis.facts.kinds, basis.facts
    ends = ("begun", "done", "failed", "refused", "unknown")
    effects = ", ".join(f"{name} {kinds[f'effect.{name}']:,}" for name in ends)
    return [
        f"Types of agents named: {len(facts.agents):,}.",
        f"Effects on the outside: {effects}; {count(facts.effects_open, 'effect')} without a recorded end in this time.",
        f"Runs ended: {kinds['run.ended']:,}.",
    ]


def stopping(basis: Basis) -> list[str]:
    """Return report lines that count the kill orders and list them with their times."""
    facts = basis.facts
    lines = [f"{count(facts.stop_orders_total, 'stop order')} issued, {facts.lifted_total:,} revoked."]
    if facts.stop_orders_total + facts.lifted_total > len(facts.stop_orders):
        lines.append(f"The first {len(facts.stop_orders)} of them:")
    lines += [_order(order) for order in facts.stop_orders]
    after = facts.refusals["refused.killed"]
    return [
        *lines,
        f"{count(after, 'message or effect', 'messages and effects')} refused because of a stop order.",
    ]


def _order(order: StopOrder) -> str:
    did = "revoked the order on" if order.lifted else f"ordered {order.level} on"
    text = f"{moment(order.at)}: {order.by or 'nobody named'} {did} {order.target} ({order.reason or 'no reason given'})"
    if order.recorded_after_s is None:
        return f"{text}."
    return f"{text}; its entry followed after {duration(order.recorded_after_s)}."


def deciding(basis: Basis) -> list[str]:
    """Return report lines on people's decisions at approval gates, and on their other interventions."""
    facts = basis.facts
    waited = sorted(decision.waited_s for decision in facts.decisions if decision.waited_s is not None)
    lines = [
        f"{count(facts.kinds['gate.opened'], 'question')} put to people, {facts.decisions_total:,} answered"
        + (f"; median wait {duration(waited[len(waited) // 2])}." if waited else ".")
    ]
    if facts.decisions_total > len(facts.decisions):
        lines.append(f"The first {len(facts.decisions)} of them:")
    for decision in facts.decisions:
        lines.append(
            f"{moment(decision.at)}: {decision.by or 'nobody named'}: {decision.decision} at {decision.task} of {decision.run}."
        )
    acts = ", ".join(
        f"{kind} {number:,}" for kind, number in sorted(facts.persons.items()) if kind != "run.decide"
    )
    return [*lines, f"Other recorded acts of people: {acts or 'none'}."]


def keeping(basis: Basis) -> list[str]:
    """Return report lines on how far back the log reaches."""
    standing = basis.standing
    if standing.oldest_at is None:
        return ["The log is empty."]
    days = int((basis.made_at - standing.oldest_at) // DAY_S)
    reach = (
        f"that is the {SIX_MONTHS_DAYS} days of six months or more"
        if days >= SIX_MONTHS_DAYS
        else f"less than the {SIX_MONTHS_DAYS} days of six months; a younger system cannot have more"
    )
    lines = [
        f"The oldest entry that is kept is of {moment(standing.oldest_at)}, {count(days, 'day')} ago: {reach}."
    ]
    if standing.dropped:
        lines.append(
            f"The bodies of {count(standing.dropped, 'older entry', 'older entries')} were dropped; their hashes are kept."
        )
    return lines


def responding(basis: Basis) -> list[str]:
    return [*stopping(basis), *deciding(basis)[-1:]]


# Markdown and HTML --------------------------------------------------------------------------------------------------


# Matches the characters that start inline Markdown markup or an automatic link.
MARKUP = re.compile(r"([\\`*_{}\[\]<>#!|~&@]|:(?=//)|(?<=www)\.)", re.IGNORECASE)


def escape_markdown(words: str) -> str:
    """Escape `words` so that Markdown renders it as plain text on one line, without links or markup."""
    return MARKUP.sub(r"\\\1", " ".join(words.split()))


def render_markdown(report: ComplianceReport) -> str:
    framework, basis = report.framework, report.basis
    lines = [
        f"# {framework.title}: what the audit log shows",
        "",
        f"> {CAUTION}",
        "",
        f"- Source: {framework.source}.",
        f"- Applies: {framework.applies}",
        f"- Time: {period(report)}.",
        f"- Log: {escape_markdown(basis.standing.origin)}, {basis.standing.size:,} entries, root `{basis.standing.root}`.",
        f"- Made {moment(basis.made_at)} by {escape_markdown(basis.made_by)}.",
        "",
    ]
    for finding in report.findings:
        lines += _finding_markdown(finding)
    return "\n".join(lines).rstrip() + "\n"


def period(report: ComplianceReport) -> str:
    since, until = report.basis.since, report.basis.until
    start = "the beginning of the log" if since is None else moment(since)
    return f"from {start} until {'now' if until is None else moment(until)}"


def _finding_markdown(finding: Finding) -> list[str]:
    return [
        f"## {finding.name}",
        "",
        f"*Asks:* {finding.asks}",
        "",
        "**The log shows**",
        "",
        *(f"- {escape_markdown(line)}" for line in finding.shows),
        "",
        "**To check it**",
        "",
        *(f"- `{command}`" for command in finding.check),
        "",
        "**It does not show**",
        "",
        *(f"- {line}" for line in finding.not_shown),
        "",
    ]


STYLE = """
:root{--ink:#1b1f24;--soft:#5b6570;--line:#d5dae0;--paper:#fff;--back:#f5f6f8;--bad:#9b1c3a;--good:#2d6a4f}
@media(prefers-color-scheme:dark){:root{--ink:#e6e9ed;--soft:#9aa5b1;--line:#343c46;--paper:#1a1e23;--back:#121519;
--bad:#ff7b93;--good:#79c7a0}}
*{box-sizing:border-box}body{margin:0;background:var(--back);color:var(--ink);font:15px/1.5 system-ui,sans-serif}
main{max-width:960px;margin:0 auto;padding:28px 20px}h1{font-size:28px;margin:0}h2{margin:0 0 6px;font-size:18px}
h3{font-size:14px;margin:14px 0 4px}.soft{color:var(--soft)}.bad{color:var(--bad)}.good{color:var(--good)}
section,blockquote{background:var(--paper);border:1px solid var(--line);border-radius:8px;padding:14px 18px;margin:16px 0}
code{font:13px/1.45 ui-monospace,monospace;overflow-wrap:anywhere}li{overflow-wrap:anywhere}ul{margin:4px 0;padding-left:20px}
@media print{body{background:none}section{break-inside:avoid}}
"""


def render_html(report: ComplianceReport) -> str:
    framework, basis = report.framework, report.basis
    standing = basis.standing
    digest = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()
    policy = f"default-src 'none'; style-src 'sha256-{digest}'; base-uri 'none'; form-action 'none'"
    title = escape(f"{framework.title}: what the audit log shows")
    state = '<b class="good">verified</b>' if standing.verified else '<b class="bad">does not verify</b>'
    facts = (
        f"Source: {escape(framework.source)}.",
        f"Applies: {escape(framework.applies)}",
        f"Time: {escape(period(report))}.",
        f"Log: {escape(standing.origin)}, {standing.size:,} entries, root <code>{escape(standing.root)}</code>, {state}.",
        f"Made {escape(moment(basis.made_at))} by {escape(basis.made_by)}.",
    )
    return "\n".join(
        [
            "<!doctype html>",
            '<html lang="en"><head><meta charset="utf-8">',
            f'<meta http-equiv="Content-Security-Policy" content="{escape(policy)}">',
            '<meta name="viewport" content="width=device-width, initial-scale=1"><meta name="referrer" content="no-referrer">',
            f"<title>{title}</title>",
            f"<style>{STYLE}</style></head><body><main>",
            f"<h1>{title}</h1><blockquote>{escape(CAUTION)}</blockquote>{_list_html(facts)}",
            *(_finding_html(finding) for finding in report.findings),
            "</main></body></html>",
            "",
        ]
    )


def _finding_html(finding: Finding) -> str:
    return (
        f'<section><h2>{escape(finding.name)}</h2><p class="soft">{escape(finding.asks)}</p>'
        f"<h3>The log shows</h3>{_list_html(map(escape, finding.shows))}"
        f"<h3>To check it</h3>{_list_html(f'<code>{escape(command)}</code>' for command in finding.check)}"
        f"<h3>It does not show</h3>{_list_html(map(escape, finding.not_shown))}</section>"
    )


def _list_html(items: Iterable[str]) -> str:
    return f"<ul>{''.join(f'<li>{item}</li>' for item in items)}</ul>"
