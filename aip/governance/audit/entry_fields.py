"""Extracts common fields from audit entries: run, agents, tenant, person, policy revision, and whether the entry is a refusal.

Producers put these values in the subject or in a field of the detail, and only this module knows where. `Selection` filters
entries by them, with the same options in `aip audit query`, `export` and `report`. The module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from ...base.ids import escaped, name_in_plan
from ...runtime.turns.audit_note import PREFIX
from ...runtime.work_filter import AgentPattern

Entry = Mapping[str, Any]

# Entries with these kind prefixes have a run's id as their subject. A `run` field in the detail takes precedence.
RUN_KINDS = ("run.", "gate.", "messages")
# Fields of a detail that hold addresses of agents.
AGENT_FIELDS = ("sender", "recipient", "agent", "target")
# The columns of a `messages` entry, in which each row is one finished call.
ROW = ("id", "causation", "attempt", "sender", "recipient", "capability", "started", "ended", "code")
POLICY_CODES = ("refused.policy", "refused.denied")
EFFECT_BEGUN = "effect.begun"
EFFECT_ENDED = frozenset({"effect.done", "effect.failed", "effect.refused", "effect.kept"})
EFFECTS_OPEN_MAX = 100_000  # The maximum number of unfinished effects listed. The oldest are dropped first.


def detail_of(entry: Entry) -> Mapping[str, Any]:
    detail = entry.get("detail")
    return detail if isinstance(detail, Mapping) else {}


def text_of(entry: Entry, name: str) -> str:
    """Return the string field `name` of the entry's detail, or ""."""
    value = detail_of(entry).get(name)
    return value if isinstance(value, str) else ""


def run_of(entry: Entry) -> str:
    """Return the id of the run that an entry belongs to, or ""."""
    return run_said(text_of(entry, "run"), str(entry["kind"]), str(entry["subject"]))


def run_said(stated: str, kind: str, subject: str) -> str:
    if stated:
        return stated
    if kind.startswith(RUN_KINDS):
        return subject.removeprefix("run/")
    return subject.removeprefix("run/") if subject.startswith("run/") else ""


def agents_of(entry: Entry) -> Iterator[str]:
    """Yield every agent address that an entry mentions."""
    subject = str(entry["subject"])
    if "/" in subject and not subject.startswith("run/"):
        yield subject
    for name in AGENT_FIELDS:
        if "/" in (address := text_of(entry, name)):
            yield address
    for row in rows_of(entry):
        yield str(row["sender"])
        yield str(row["recipient"])


def names_agent(address: str, wanted: str) -> bool:
    """Return whether `address` matches an agent (`greeter/ada`) or a type (`greeter`). `wanted` may omit the code digest."""
    kind, _, key = address.partition("/")
    wanted_kind, slash, wanted_key = escaped(wanted).partition("/")
    same_kind = kind == wanted_kind or kind.partition("@")[0] == wanted_kind
    if same_kind and (not slash or key == wanted_key):
        return True
    # A short address also means the agent under the address that it has within its service.
    if "@" in wanted_kind or not (short := AgentPattern.of(wanted)).key:
        return False
    # That address has the run in place of the service, and an entry does not say which service a run was.
    is_own = wanted_kind.partition(".")[2] == name_in_plan(address) != ""
    return (short._replace(name="") if is_own else short).fits(address)


def tenant_of(entry: Entry) -> str:
    return text_of(entry, "tenant")


def code_of(entry: Entry) -> str:
    return text_of(entry, "code")


def is_refusal(entry: Entry) -> bool:
    return is_refusal_kind(str(entry["kind"]))


def is_refusal_kind(kind: str) -> bool:
    """Return whether `kind` records a refusal by the platform. Events written by agents never count, whatever their name."""
    return "refused" in kind and "refused" in kind.split(".") and not kind.startswith(PREFIX)


def is_policy_refusal(entry: Entry) -> bool:
    """Return whether the entry is a refusal by a policy, rather than by a budget, a breaker or a kill order."""
    return is_refusal(entry) and code_of(entry).startswith(POLICY_CODES)


def revision_of(entry: Entry) -> str:
    """Return the policy revision that an entry activates, or ""."""
    if not str(entry["kind"]).startswith(("policy.activated", "policy.rolled_back")):
        return ""
    return text_of(entry, "revision") or str(entry["subject"])


def person_of(entry: Entry) -> str:
    """Return the person who acted, or for whom an agent acted. In events that agents write, the field `person` is ignored."""
    is_note = str(entry["kind"]).startswith(PREFIX)
    return text_of(entry, "by") or ("" if is_note else text_of(entry, "person"))


def reason_of(entry: Entry) -> str:
    """Return the reason recorded in an entry, or "" if there is none or it is encrypted."""
    return text_of(entry, "error") or text_of(entry, "why") or text_of(entry, "reason")


def rows_of(entry: Entry) -> Iterator[Mapping[str, Any]]:
    """Yield the calls recorded in a `messages` entry."""
    if entry["kind"] != "messages":
        return
    rows = detail_of(entry).get("rows")
    for row in rows if isinstance(rows, list) else ():
        if isinstance(row, list) and len(row) == len(ROW):
            yield dict(zip(ROW, row, strict=True))


@dataclass(frozen=True, slots=True)
class Selection:
    """A filter for audit entries.

    The time range is in seconds since the epoch, from `since` (inclusive) to `until` (exclusive).
    """

    kinds: tuple[str, ...] = ()
    subject: str = ""
    run: str = ""
    agent: str = ""
    tenant: str = ""
    refused: bool = False
    since: float | None = None
    until: float | None = None

    def in_time(self, entry: Entry) -> bool:
        at = float(entry["at"])
        return (self.since is None or at >= self.since) and (self.until is None or at < self.until)

    def in_kind(self, entry: Entry) -> bool:
        """Return whether an entry matches all filters other than the time range."""
        return (
            (not self.kinds or str(entry["kind"]).startswith(self.kinds))
            and self.subject in str(entry["subject"])
            and (not self.run or run_of(entry).startswith(self.run))
            and (not self.agent or any(names_agent(address, self.agent) for address in agents_of(entry)))
            and (not self.tenant or tenant_of(entry) == self.tenant)
            and (not self.refused or is_refusal(entry))
        )

    def __call__(self, entry: Entry) -> bool:
        return self.in_time(entry) and self.in_kind(entry)

    @property
    def everything_in_time(self) -> bool:
        """Whether the time range is the only filter, so that an export holds every entry in that range."""
        return not (self.kinds or self.subject or self.run or self.agent or self.tenant or self.refused)

    def of(self, entries: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        return (entry for entry in entries if self(entry))

    def stated(self) -> dict[str, Any]:
        """Return the filters that are set, by name."""
        return {name: value for name, value in asdict(self).items() if value or value == 0.0}


def effects_in_doubt(entries: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the effects whose start is in the log but whose end is not, oldest first.

    Each effect is logged before it begins, and again when it is done, failed or refused. A kill order may interrupt an effect
    between the two entries. A person then has to check the outcome in the external system (docs/reference/semantics.md, E3).
    """
    return [
        {
            "agent": entry["subject"],
            **{name: (entry.get("detail") or {}).get(name, "") for name in ("effect", "key", "run")},
            "at": entry["at"],
        }
        for entry in unended_effects(entries)
    ]


def unended_effects(entries: Iterable[Entry]) -> list[Entry]:
    """Return the `effect.begun` entries that have no later entry with an outcome."""
    begun: dict[tuple[str, str], Entry] = {}
    for entry in entries:
        kind, detail = entry["kind"], entry.get("detail") or {}
        name = entry["subject"], detail.get("key", "")
        if kind in EFFECT_ENDED:
            begun.pop(name, None)
        elif kind == EFFECT_BEGUN:
            begun[name] = entry
            if len(begun) > EFFECTS_OPEN_MAX:
                del begun[next(iter(begun))]
    return list(begun.values())
