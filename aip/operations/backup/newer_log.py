"""Decides what to do with each message and run that was restored from a backup (guarantee H7).

The original platform kept running after the backup, and its audit log shows what happened next. Below, *work* means a message
or run. Released work continues, resolved work counts as finished, and held work waits for a person.

    what the log shows                                             verdict
    the work has ended, as have the messages that it caused        resolved
    the work is a run that a person cancelled                      cancelled
    nothing about the work, and the log is complete                released
    the work caused other work, none of which had an effect        released, so that the other work is repeated
    the work is a repeating timer whose firings have all ended     released, skipping those firings
    anything else, such as an effect by unfinished work            held

The log entry of an effect has the field `work`. It lists the message or run that performed the effect, and every message or run
that led to it. The effect counts for all of them. The log does not contain the results of effects. So work that has performed
an effect cannot continue until a person decides.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, dropwhile
from pathlib import Path
from typing import Any, Literal, NamedTuple

from aip.actors.records.running import is_running

from ...base.ids import RUN, project_of, type_of, well_known
from ...client.restored import FIRING
from ...errors import MAY_HAVE_ACTED, NotFound, UsageError
from ...governance.audit import verify
from ...governance.audit.entry import ERASED, GAP
from ...governance.audit.entry_fields import Entry, detail_of, text_of
from ...governance.audit.merkle_tree import Unverified
from ...governance.audit.segments import checkpoint_path, is_log, log_path, read
from ...governance.audit.signed_log import NotVerified, verifiers
from ...governance.audit.signed_note import Verifier, verify as verify_note
from ...governance.audit_export.export import proof_path
from ...governance.audit_export.verify_export import verify_export
from ...governance.projects import Role
from ...runtime.guard.restore_record import Action, Erasures, Restore
from ...runtime.state.shared_keys import BUSINESS
from ...storage.settings import Home

# The final states of a message. In any other state it is unfinished, or needs a person's decision.
OVER = frozenset({"done", "cancelled", "refused"})
STOPPED = frozenset({"cancelled", "refused", "failed", "expired"})
# A message that was accepted within this time before a backup may be missing from the backup.
JOURNALED_S_MAX = 5.0
# The log records these operator actions, but with too little detail to repeat them.
NOT_REPEATED = (
    *("kill.lifted", "project.", "role.granted", "secret.set"),
    *("credential.issued", "credential.unbound", "conversations.erased", "run.updated", "upgrade.done"),
    "rule.sums",  # Only if the key that encrypts them is lost.
)


class Verdict(NamedTuple):
    action: Action | Literal["hold"]
    why: str
    until_s: float = 0.0  # For a repeating timer, the time of its last firing.


class LoggedEffect(NamedTuple):
    name: str
    run: str
    work: tuple[str, ...]
    is_done: bool
    # Whether the idempotency key is readable. A key with personal arguments is masked unless the entry could be decrypted.
    has_key: bool


@dataclass(slots=True)
class NewerLog:
    """A summary of the audit entries after a backup. `is_complete` means that they cover all that the original platform did."""

    taken_at_s: float
    is_complete: bool
    entries: int = 0
    ends_at_s: float = 0.0
    # By agent and idempotency key.
    effects: dict[tuple[str, str], LoggedEffect] = field(default_factory=dict)
    states: dict[str, str] = field(default_factory=dict)  # The last state of each message and run, by id.
    caused: defaultdict[str, dict[str, float]] = field(default_factory=lambda: defaultdict(dict))
    # By event id, the message or run that received the event.
    claims: dict[str, str] = field(default_factory=dict)
    cancelled_runs: set[str] = field(default_factory=set)
    unsuccessful_runs: set[str] = field(default_factory=set)
    paused_runs: set[str] = field(default_factory=set)
    # The last change of each schedule: paused, resumed or removed.
    schedules: dict[str, str] = field(default_factory=dict)
    kill_orders: dict[str, list[dict[str, Any]]] = field(default_factory=dict)  # By target.
    revoked_keys: set[str] = field(default_factory=set)
    # The last role by project and person, or None if a role was removed.
    roles: dict[tuple[str, str], Role | None] = field(default_factory=dict)
    # The uses and offers that each project has lost. A project that was removed has None.
    taken_back: dict[str, set[str] | None] = field(default_factory=dict)
    removed_secrets: set[str] = field(default_factory=set)
    revoked_logins: set[tuple[str, str]] = field(default_factory=set)  # Pairs of person and login.
    erasures: Erasures = field(default_factory=Erasures)
    sums: dict[tuple[int, str], int] = field(default_factory=dict)  # Those of budgets.
    spent: dict[str, dict[str, int]] = field(default_factory=dict)  # The totals of runs' budgets.
    policy: Mapping[str, Any] | None = None  # The detail of the last activation.
    rule_sums: dict[tuple[int, str], int] = field(default_factory=dict)
    not_repeated: Counter[str] = field(default_factory=Counter)
    _claimers: set[str] = field(default_factory=set)
    _effects_of: dict[str, list[LoggedEffect]] = field(default_factory=dict)

    def fold(self, entries: Iterable[Entry], disclosed: Callable[[dict[str, Any]], Entry] = dict) -> None:
        """Add the entries after the backup to the summary. `disclosed` decrypts an entry's content where possible."""
        for entry in entries:
            self.entries, self.ends_at_s = self.entries + 1, max(self.ends_at_s, entry["at"])
            if entry["kind"].startswith("effect.") or entry["kind"] in ("once.acted", "once.unacted"):
                self._add_effect(entry, disclosed(dict(entry)))
            else:
                self._add(
                    entry["kind"],
                    entry["subject"],
                    disclosed(dict(entry)) if entry["kind"] == "rule.sums" else entry,
                )
        self.erasures.schedules.update(name for name, change in self.schedules.items() if change != "resumed")
        self._claimers = set(self.claims.values())
        for effect in self.effects.values():
            for work in effect.work:
                self._effects_of.setdefault(work, []).append(effect)

    def _add_effect(self, entry: Entry, opened: Entry) -> None:
        # A business key is known by the id of its claim, which stays readable when its value is erased.
        named = entry if BUSINESS in text_of(entry, "key") else opened
        kind, detail, key = entry["kind"], detail_of(opened), (entry["subject"], text_of(named, "key"))
        earlier = self.effects.get(key)
        if kind in ("effect.begun", "effect.done", "effect.kept", "once.acted"):
            # A person's resolution of an effect lists no work ids, so keep those from the effect's earlier entries.
            work = tuple(dict.fromkeys((*detail.get("work", ()), *(earlier.work if earlier else ()))))
            has_key = "content" not in detail or "~" not in key[1] or BUSINESS in key[1]
            is_done = kind == "effect.done"
            self.effects[key] = LoggedEffect(
                detail.get("effect", ""), detail.get("run", ""), work, is_done, has_key
            )
        elif (
            kind in ("effect.failed", "effect.refused", "once.unacted")
            and earlier
            and not (earlier.is_done or detail.get(MAY_HAVE_ACTED))
        ):
            del self.effects[key]

    def _add(self, kind: str, subject: str, entry: Entry) -> None:
        detail = detail_of(entry)
        match kind:
            case "message.states":
                for id, state, *cause in detail["rows"]:
                    self.states[id] = state
                    if cause and cause[1] > self.taken_at_s - JOURNALED_S_MAX:
                        self.caused[cause[0]][id] = cause[1]
            case "event.claimed" if detail.get("work"):
                self.claims[subject] = detail["work"][0]
            case "event.released":
                self.claims.pop(subject, None)
            case "run.ended":
                self.states[subject] = "done"
                if detail.get("state") != "succeeded":
                    self.unsuccessful_runs.add(subject)
            case "run.retry":
                self.states.pop(subject, None)
                self.cancelled_runs.discard(subject)
            case "run.cancel":
                self.cancelled_runs.add(subject)
            case "run.pause":
                self.paused_runs.add(subject)
            case "run.resume":
                self.paused_runs.discard(subject)
            case "schedule.started":
                self.caused[f"{FIRING}{subject}/{detail['at']}"][detail["run"]] = entry["at"]
            case "schedule.paused" | "schedule.resumed" | "schedule.removed":
                self.schedules[subject] = kind.partition(".")[2]
            case "kill":
                self.kill_orders.setdefault(subject, []).append(dict(detail))
            case "kill.lifted" if not detail.get("remains") and subject in self.kill_orders:
                del self.kill_orders[subject]
            case "budget.sums" if RUN.match(subject):
                self.spent.setdefault(subject, {}).update(row[1:3] for row in detail["rows"])
            case "policy.activated" | "policy.rolled_back":
                self.policy = detail
            case "budget.sums":
                self.sums |= {(ends_s, name): amount for ends_s, name, amount in detail["rows"]}
            case "rule.sums" if "sums" in detail:
                self.rule_sums |= {(ends_s, key): total for ends_s, key, total, _ in detail["sums"]}
            case _ if kind == GAP:
                self.is_complete = False
            case _:
                if not self._add_revocation(kind, subject, detail) and kind.startswith(NOT_REPEATED):
                    self.not_repeated[kind] += 1

    def _add_revocation(self, kind: str, subject: str, detail: Mapping[str, Any]) -> bool:
        """Note the rights and the data that an entry takes away. Return whether that is all that the entry says."""
        match kind:
            case "credential.revoked":
                self.revoked_keys.add(detail["credential"])
            case "role.removed":
                self.roles[detail["project"], subject] = None
            case "role.granted":
                self.roles[detail["project"], subject] = Role.named(detail["role"])
                return False
            case "project.removed":
                self.taken_back[subject] = None
            case "project.changed":
                if (lost := self.taken_back.setdefault(subject, set())) is not None:
                    lost.update(detail.get("taken_back", ()), detail.get("withdrawn", ()))
                return detail.keys().isdisjoint(("is", "granted", "offered"))
            case "secret.removed" | "secret.set":  # A new value revokes the old one.
                self.removed_secrets.add(subject)
                return kind == "secret.removed"
            case "login.revoked":
                self.revoked_logins.add((subject, detail["id"]))
            case "person.erased":
                self.erasures.people.add(subject)
            case "conversations.erased" if "rows" in detail:
                self.erasures.conversations.update(map(tuple, detail["rows"]))
            case "mentions.erased":
                self.erasures.mentions.update(map(tuple, detail["rows"]))
            # Any agent can write a note of this kind, but only under its own address.
            case "note.memory.forgotten" if type_of(subject) == well_known("memory", project_of(subject)):
                self.erasures.memories.update(
                    (subject, first, second) for first, second in detail["said"]["rows"]
                )
            case "transcripts.erased" if "agents" in detail and not self.erasures.mentions:
                self.not_repeated["erasure of mentions"] += (
                    1  # An earlier release has not logged the records' ids.
                )
            case _ if kind == ERASED:
                self.erasures.audit_keys.add(subject)
            case _:
                return False
        return True

    def verdict(self, work: str, held: Container[str] = (), *, repeats: bool = False) -> Verdict:
        """Decide whether to release, resolve, cancel or hold the message, run or schedule firing whose id is `work`.

        `held` contains the ids of all restored messages and runs that are on hold. Each of them gets its own verdict, even if
        `work` caused it. `repeats` means that `work` is a repeating timer.
        """
        caused, state, effects = (
            self._caused_by(work, held),
            self.states.get(work),
            self._effects_of.get(work, []),
        )
        unfinished = [id for id in caused if self.states.get(id) not in OVER]
        if work.startswith(FIRING) and caused and not unfinished:
            state = "done"  # A schedule's firing is done once the run or message that it started is done.
        is_over = not unfinished and (repeats or state in OVER)
        if caused and not is_over and self.is_complete and all(map(self._may_run_again, (work, *caused))):
            return Verdict("release", "neither it nor the work that it has caused has had an effect")
        if unfinished:
            return Verdict(
                "hold", f"it has caused work that had not ended, which is lost: {_some(unfinished)}"
            )
        if work in self.claims and self.states.get(self.claims[work]) not in OVER:
            return Verdict("hold", f"it is an event that {self.claims[work]} has taken, which had not ended")
        if state in OVER:
            return Verdict(
                "resolve", f"it {'was cancelled' if state == 'cancelled' else 'ended'} after the backup"
            )
        if state in ("failed", "expired"):
            return Verdict("hold", f"it has {state} after the backup")
        if open_effects := [
            effect for effect in effects if not repeats or caused.keys().isdisjoint(effect.work)
        ]:
            names = [f"{effect.name} ({'done' if effect.is_done else 'begun'})" for effect in open_effects]
            return Verdict("hold", f"it had not ended, and has these effects: {_some(names)}")
        if work in self.cancelled_runs:
            return Verdict("cancel", "it was cancelled after the backup")
        if work in self._claimers:
            return Verdict("hold", "it had not ended, and has taken an event, which it needs again")
        if work in self.paused_runs:
            return Verdict("hold", "it was paused after the backup")
        if not self.is_complete:
            return Verdict("hold", "the log does not show its end, and may lack its effects")
        if repeats and caused:
            return Verdict(
                "resolve", "its firings after the backup have ended", max(self.caused[work].values())
            )
        if caused:
            return Verdict(
                "hold", f"it had not ended, and would send these messages again: {_some(list(caused))}"
            )
        return Verdict("release", "it has had no effect after the backup")

    def _may_run_again(self, work: str) -> bool:
        """Return whether the message or run `work` can safely run again.

        It cannot if it has performed an effect, or was cancelled, paused or unsuccessful. Nor can it if a run has consumed
        `work` as an external event, or if `work` has consumed such an event.
        """
        marked = self._effects_of, self.claims, self._claimers
        stopped = self.cancelled_runs, self.paused_runs, self.unsuccessful_runs
        return self.states.get(work) not in STOPPED and not any(work in ids for ids in (*marked, *stopped))

    def _caused_by(self, work: str, held: Container[str]) -> dict[str, None]:
        """Return the ids of the messages and runs that `work` caused after the backup, directly or indirectly.

        `work` is the id of a message or run. The ids in `held` are skipped, together with everything that they caused.
        """
        caused, unvisited = dict[str, None](), [work]
        while unvisited:
            new = [id for id in self.caused.get(unvisited.pop(), ()) if id not in caused and id not in held]
            caused |= dict.fromkeys(new)
            unvisited += new
        return caused


def _some(names: list[str], most: int = 5) -> str:
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def verified_entries(
    source: Path, home: Home, restore: Restore, may_run: bool = False
) -> tuple[Iterator[dict[str, Any]], bool]:
    """Verify the audit log at `source`, which comes from the platform that was backed up.

    Return the entries written after the backup, and whether `source` is a data directory rather than a copy of the log. Raises
    `NotFound`, `UsageError` and `NotVerified`. A platform that `may_run` gives its entries so far.
    """
    keys = verifiers(log_path(home.audit))
    is_home = source.is_dir() and is_log(log_path(Home(source).audit))
    path = log_path(Home(source).audit) if is_home else log_path(source) if source.is_dir() else source
    if path.resolve() == log_path(home.audit).resolve():
        raise UsageError(
            f"{source} is the restored data directory",
            hint="name the original platform's data directory, or a copy of its log",
        )
    if is_home and not may_run and is_running(Home(source)):
        raise UsageError(
            f"a platform is running in {source}", hint=f"stop it first: aip down --home {source}"
        )
    if proof_path(path).is_file():
        export = verify_export(path, keys)
        if export.form != "jsonl" or not export.complete:
            raise UsageError(
                f"{source} is a filtered export, or is not in the jsonl format",
                hint="export all entries since before the backup: aip audit export --format jsonl --since DATE",
            )
        entries = _exported(path)
    elif is_log(path):
        _verify_log(path, keys)
        entries = read(path)
    else:
        raise NotFound(
            f"there is no audit log in {source}",
            hint="name the original data directory, a copy of its folder audit/, or an audit export that has its proof file",
        )
    return _after_backup(entries, source, restore), is_home and Home(source).state.is_dir()


def _verify_log(path: Path, keys: list[Verifier]) -> None:
    if problems := verify(path).problems:
        raise NotVerified(f"{path} does not verify: {problems[0]}", problems=problems)
    try:
        verify_note(checkpoint_path(path).read_text(), keys)
    except FileNotFoundError, Unverified:
        raise NotVerified(
            f"{path} is not signed with the key of this platform's audit log",
            hint="name the log of the platform that the backup is from, with all files of its folder",
        ) from None


def _exported(path: Path) -> Iterator[dict[str, Any]]:
    with path.open("rb") as file:
        yield from map(json.loads, file)


def _after_backup(
    entries: Iterator[dict[str, Any]], source: Path, restore: Restore
) -> Iterator[dict[str, Any]]:
    """Skip the entries that are also in the backup, and check that the next entry continues their hash chain."""
    last: dict[str, Any] = {}

    def is_in_backup(entry: dict[str, Any]) -> bool:
        last.update(entry)
        return bool(entry["index"] < restore.log_entries)

    later = dropwhile(is_in_backup, entries)
    first = next(later, None)
    if first is None and last.get("hash") == restore.log_head:
        return iter(())
    if first is None or first["index"] != restore.log_entries or first["previous"] != restore.log_head:
        raise NotVerified(
            f"{source} does not continue the audit log of the backup, which has {restore.log_entries} entries",
            hint="name a log of the same platform that begins before the backup, and ends after it",
        )
    return chain([first], later)
