"""Brings a restored data directory up to date with the original platform's audit log (`newer_log.py`, guarantee H7).

1. Before the platform starts, reapply kill orders, key revocations and role removals, so that they apply from the first start.
2. On the running platform, record the logged effects and spending, and repeat erasures and schedule changes.
3. Last, resolve, cancel or release the held messages and runs, and end the services that had ended on the original platform.

Each step is idempotent, so an interrupted settlement can be completed by running it again.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from aip.actors.records.run_spec import ownership

from ...base.principals import is_same
from ...client.erasure import Erasure
from ...client.namesakes import known_people
from ...client.restored import FIRING, end_holds, work_of
from ...errors import UsageError
from ...governance.audit.content import holder
from ...governance.audit.entry import batch_by
from ...governance.audit.entry_fields import text_of
from ...governance.audit.erasure import Disclosure, PersonKeyFolder, Vault
from ...governance.audit.segments import entries, log_path
from ...governance.kill import Level
from ...governance.kill.operations import fence_of, raise_order
from ...governance.projects import ProjectStore
from ...orchestration.machine.run_lifecycle import ENDED
from ...orchestration.platform_ledger import pseudonym
from ...runtime.guard.restore_record import ACTIONS, UPGRADED, last_restore
from ...runtime.state.shared_keys import BUSINESS
from ...runtime.waits import RESTORED
from ...storage.settings import Home
from .newer_log import NewerLog, Verdict, verified_entries

if TYPE_CHECKING:
    from ...client.local import Platform
    from ...results.approvals import ApprovalRow

REASON = "repeated after a restore"
ROWS_AT_ONCE = 1_000


@dataclass(slots=True)
class Settlement:
    """The result of `aip restored settle`. `held` gives the reason for each piece of work that still needs a person."""

    entries: int
    ends_at_s: float
    is_complete: bool
    release: list[str] = field(default_factory=list)
    resolve: list[str] = field(default_factory=list)
    cancel: list[str] = field(default_factory=list)
    held: dict[str, str] = field(default_factory=dict)
    repeated: dict[str, int] = field(default_factory=dict)
    not_repeated: dict[str, int] = field(default_factory=dict)


class Settler:
    """Performs one `aip restored settle`. The constructor only verifies and reads the log; see `verified_entries` for errors."""

    def __init__(self, home: Home, source: Path, by: str, *, is_complete: bool = False) -> None:
        self._home, self._by, restore = home, by, last_restore(home)
        if not restore.restored_at_s:
            raise UsageError(
                f"{home.root} was not restored from a backup",
                hint="run `aip restore FILE` first, or name the restored data directory with --home",
            )
        if not restore.log_head:
            raise UsageError(
                "the backup's audit log was empty or damaged, so no newer log can be shown to continue it",
                hint="decide on the held work by hand: see `aip restored --help`",
            )
        later, is_home = verified_entries(source, home, restore)
        self._log = NewerLog(restore.taken_at_s, restore.is_traced and (is_complete or is_home))
        # Audit entries are encrypted with per-person keys. Try the keys of the restored data directory, and then those of the
        # original data directory. Only the original has keys for people who first appeared after the backup.
        openers = [Disclosure(Vault(PersonKeyFolder(home), os.urandom), log_path(home.audit))]
        openers += [Disclosure.of(Home(source))] if is_home else []

        def disclosed(entry: dict[str, Any]) -> dict[str, Any]:
            for opener in openers:
                entry = opener.disclosed(entry)
            return entry

        self._log.fold(later, disclosed)
        self._repeated, self._not_repeated = Counter[str](), Counter(self._log.not_repeated)

    def restrict(self, record: Callable[[Sequence[Any]], None]) -> None:
        """Reapply the logged kill orders and revocations of keys and roles. `record` writes changes to the audit log."""
        home, log, now = self._home, self._log, time.time()
        for target, orders in log.kill_orders.items():
            for order in orders:
                level, standing = Level(order["level"]), fence_of(home).orders().standing.get(target)
                if standing is None or standing.level.rank < level.rank:
                    raise_order(home, target, order["reason"], order["by"], now, level, order["rate"])
                    self._repeated["kill orders"] += 1
        if not (log.revoked_keys or log.removed_roles):
            return
        with ProjectStore(home).changed(record) as page:
            for id in log.revoked_keys:
                # Skip an access key that the backup lacks: it was issued later, or is an agent's credential.
                if (key := page.keys.get(id)) is None:
                    self._not_repeated["credential.revoked"] += 1
                elif not key.revoked_at:
                    page.keys[id] = msgspec.structs.replace(key, revoked_at=now)
                    self._repeated["revoked keys"] += 1
            for name, person in log.removed_roles:
                if (project := page.projects.get(name)) and project.role_of(person) is not None:
                    members = {who: role for who, role in project.members.items() if not is_same(who, person)}
                    page.put(msgspec.structs.replace(project, members=members))
                    self._repeated["removed roles"] += 1

    def judged(self, platform: Platform) -> Settlement:
        """Return what `settle` would do with the held work."""
        result = self._result()
        for row, verdict in self._verdicts(platform):
            if verdict.action == "hold":
                result.held[work_of(row)] = verdict.why
            else:
                getattr(result, verdict.action).append(work_of(row))
        return result

    def settle(self, platform: Platform) -> Settlement:
        """Apply the logged effects, spending, erasures and schedule changes.

        Then release, resolve or cancel the messages and runs on hold, where the log allows it. Call `restrict` first.
        """
        self._enter_effects(platform)
        sums = [(ends_s, name, amount) for (ends_s, name), amount in self._log.sums.items()]
        for start in range(0, len(sums), ROWS_AT_ONCE):
            platform.get(platform.orchestrator.count_spending(sums[start : start + ROWS_AT_ONCE]))
        self._repeated["sums of budgets"] = len(sums)
        self._erase(platform)
        self._change_schedules(platform)
        verdicts, result = self._verdicts(platform), self._result()
        result.held = {work_of(row): verdict.why for row, verdict in verdicts if verdict.action == "hold"}
        # Release last, so that released messages and runs cannot interact with those about to be resolved or cancelled.
        for action in reversed(ACTIONS):
            groups: dict[Verdict, list[ApprovalRow]] = {}
            for row, verdict in verdicts:
                if verdict.action == action:
                    groups.setdefault(verdict, []).append(row)
            if action == "release":
                self._end_services(platform)
            for verdict, rows in groups.items():
                ended = end_holds(platform, rows, action, self._by, verdict.why, verdict.until_s)
                getattr(result, action).extend(ended["ended"])
                result.held |= ended["failed"]
        result.repeated, result.not_repeated = dict(+self._repeated), dict(self._not_repeated)
        counts = {action: len(getattr(result, action)) for action in (*ACTIONS, "held")}
        detail = {"entries": result.entries, "complete": result.is_complete, **counts}
        platform.get(
            platform.audit.enter(batch_by(self._by, [("home.settled", "restore", detail)], time.time()))
        )
        return result

    def _result(self) -> Settlement:
        log = self._log
        return Settlement(log.entries, log.ends_at_s, log.is_complete, not_repeated=dict(self._not_repeated))

    def _verdicts(self, platform: Platform) -> list[tuple[ApprovalRow, Verdict]]:
        # The original's log cannot show that work is safe under today's rules, so a person decides on that.
        rows = [
            row for row in platform.approvals(all=True, kinds=[RESTORED]) if UPGRADED not in row["question"]
        ]
        # Map the id of each message or run on hold to whether it is a repeating timer. Only the row of a repeating timer has a
        # `name`.
        held = {work_of(row): bool(row["name"]) for row in rows}
        verdicts = {work: self._log.verdict(work, held, repeats=repeats) for work, repeats in held.items()}
        # If a child run is not released, hold its parent run too. Otherwise the parent would see the child as failed, and might
        # start it again.
        for row in rows:
            parent = row["requested_by"].removeprefix("run/")
            is_stuck = not row["message"] and verdicts[work_of(row)].action != "release"
            if is_stuck and parent in verdicts and verdicts[parent].action == "release":
                verdicts[parent] = Verdict("hold", f"its run {work_of(row)} does not go on")
        for work, verdict in verdicts.items():
            name = work.removeprefix(FIRING).partition("/")[0]
            if work.startswith(FIRING) and verdict.action == "release" and name in self._log.schedules:
                verdicts[work] = Verdict(
                    "hold", f"its schedule was {self._log.schedules[name]} after the backup"
                )
        return [(row, verdicts[work_of(row)]) for row in rows]

    def _enter_effects(self, platform: Platform) -> None:
        """Record the effects from the audit log as performed, each under its idempotency key.

        Then no restored or new message or run repeats them.
        """
        effects = [
            (agent, key, effect.is_done)
            for (agent, key), effect in self._log.effects.items()
            if effect.has_key
            and (not effect.run or BUSINESS in key or (self._home.runs / effect.run).is_dir())
        ]
        for start in range(0, len(effects), ROWS_AT_ONCE):
            platform.get(platform.shard.enter_logged(effects[start : start + ROWS_AT_ONCE]))
        self._repeated["keys of effects"] = len(effects)

    def _erase(self, platform: Platform) -> None:
        """Repeat the erasures. The log has only pseudonyms of erased people, so each known name is tested against them."""
        log, vault = self._log, Vault(PersonKeyFolder(self._home), os.urandom)
        if not (log.erased_people or log.erased_keys):
            return
        names = {*log.people, *known_people(self._home, platform)}
        names.update(text_of(entry, "person") for entry in entries(self._home.audit))
        people = {pseudonym(name): name for name in sorted(filter(None, names))}
        for erased in log.erased_people:
            erasure = Erasure(platform, people[erased], self._by) if erased in people else None
            if erasure is None or erasure.namesakes:
                self._not_repeated["person.erased"] += 1
            else:
                erasure.perform(vault, REASON)
                self._repeated["erasures"] += 1
        for name in {*people.values(), *map(holder, people.values())}:
            if vault.key_id(name) in log.erased_keys:
                platform.get(platform.audit.erase(name, self._by, REASON))
                self._repeated["erased audit keys"] += 1

    def _change_schedules(self, platform: Platform) -> None:
        for schedule in platform.schedules():
            change = self._log.schedules.get(schedule["name"])
            if change in ("paused", "removed") and schedule["state"] == "active":
                platform.pause_schedule(schedule["name"])
                self._repeated["paused schedules"] += 1

    def _end_services(self, platform: Platform) -> None:
        for run in platform.runs():
            id = run["run"]
            has_ended = id in self._log.cancelled_runs or id in self._log.states
            if has_ended and run["state"] not in ENDED and ownership(self._home, id).serves:
                platform._act(id, "cancel", self._by, reason=REASON)
                self._repeated["cancelled services"] += 1
