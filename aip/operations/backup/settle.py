"""Brings a restored data directory up to date with the original platform's audit log (`newer_log.py`, guarantee H7).

1. Before the platform starts, reapply the policy, kill orders and revocations, raise the sums, record the logged effects, and
   note the services that have ended. Only then may the platform start, so they all apply from its first moment.
2. On the running platform, repeat erasures and schedule changes, and the first step for a log that has grown since.
3. Last, resolve, cancel or release the held messages and runs, and end the services that had ended on the original platform.

Each step is idempotent, so an interrupted settlement can be completed by running it again.

`aip restore` takes the first step itself if the original's log is still in its place, and leaves the erasures to the first start.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from aip.actors.records.restored import audit_signer, rewrite_restore
from aip.actors.records.run_spec import ownership

from ...base.ids import RUN
from ...base.principals import is_same
from ...base.system.private_file import remove_path
from ...client.mentions import erase_records
from ...client.repeated_erasures import REASON, repeat
from ...client.restored import FIRING, end_holds, work_of
from ...errors import NotFound, UsageError
from ...governance.audit.entry import batch_by
from ...governance.audit.erasure import Disclosure, PersonKeyFolder, Vault
from ...governance.audit.log_writer import OfflineLog
from ...governance.audit.segments import entries, log_path
from ...governance.kill import Level
from ...governance.kill.operations import fence_of, raise_order
from ...governance.kill.orders import PLATFORM
from ...governance.policy import rollout
from ...governance.projects import ProjectStore
from ...orchestration.machine.run_lifecycle import ENDED
from ...orchestration.platform_ledger import CHANGE, Forget, encode
from ...orchestration.stored_runs import SPEC_FILE
from ...runtime.guard.restore_record import ACTIONS, UPGRADED, Erasures, last_restore
from ...runtime.journal.disk import DiskStorage
from ...runtime.journal.state_journal import StateJournal
from ...runtime.state.checkpoint import ShardState
from ...runtime.state.checkpoint_records import FORM, RECORD_KIND, encode_record
from ...runtime.state.shared_keys import BUSINESS
from ...runtime.waits import RESTORED
from ...storage import stores
from ...storage.settings import Home
from ...storage.settings.secret_names import file_of
from ...storage.stores.removal import person_folder
from .newer_log import NewerLog, Verdict, verified_entries

if TYPE_CHECKING:
    from ...client.local import Platform
    from ...results.approvals import ApprovalRow

ROWS_AT_ONCE = 1_000

Sums = list[tuple[int, str, int]]  # Each has the end of its period, its name and its amount.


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

    def __init__(
        self, home: Home, source: Path, by: str, *, is_complete: bool = False, may_run: bool = False
    ) -> None:
        self._home, self._by, restore = home, by, last_restore(home)
        if not restore.restored_at_s:
            raise _not_restored(home)
        if not restore.log_head:
            raise UsageError(
                "the backup's audit log was empty or damaged, so no newer log can be shown to continue it",
                hint="run `aip restored settle --without-log`, and decide on the held work by hand",
            )
        later, is_home = verified_entries(source, home, restore, may_run)
        self._log = NewerLog(restore.taken_at_s, restore.is_traced and (is_complete or is_home))
        # Audit entries are encrypted with per-person keys. Try the keys of the restored data directory, and then those of the
        # original data directory. Only the original has keys for people who first appeared after the backup.
        openers = [Disclosure(Vault(PersonKeyFolder(home), os.urandom), log_path(home.audit))]
        openers += [Disclosure.of(Home(source))] if is_home else []

        def disclosed(entry: dict[str, Any]) -> dict[str, Any]:
            for opener in openers:
                entry = opener.disclosed(entry)
            return entry

        self._disclosed = disclosed
        self._policies = [rollout.folder(root) for root in (home, Home(source), Home(source.parent))]
        self._log.fold(later, disclosed)
        self._repeated, self._not_repeated = Counter[str](), Counter(self._log.not_repeated)

    def restrict(self, record: Callable[[Sequence[Any]], None]) -> None:
        """Reapply the logged policy, kill orders and revocations, and note the runs' sums and ends. `record` audits changes."""
        home, log, now = self._home, self._log, time.time()
        self._activate_policy()
        for target, orders in log.kill_orders.items():
            for order in orders:
                level, standing = Level(order["level"]), fence_of(home).orders().standing.get(target)
                if standing is None or standing.level.rank < level.rank:
                    raise_order(home, target, order["reason"], order["by"], now, level, order["rate"])
                    self._repeated["kill orders"] += 1
        self._revoke(record)
        for name in log.removed_secrets:
            self._remove(file_of(name, home), "removed secrets")
        for person, id in log.revoked_logins:
            self._remove(stores.LOGINS.at(home, person_folder(person)) / id, "revoked logins")
        restore, spent = last_restore(home), self._spent()
        higher = {run: dict(totals | Counter(restore.spent.get(run))) for run, totals in spent.items()}
        runs = filter(RUN.match, (*log.cancelled_runs, *log.states))
        ended = (run for run in runs if (home.runs / run / SPEC_FILE).exists())
        services = {*restore.ended_services, *(run for run in ended if ownership(home, run).serves)}
        rewrite_restore(home, spent=restore.spent | higher, ended_services=tuple(sorted(services)))
        self._repeated["budgets of runs"] = len(spent)

    def _spent(self) -> dict[str, Counter[str]]:
        """Return the logged totals of the restored runs' budgets, with what these have spent on the restored platform."""
        home = self._home
        spent = {
            run: Counter(totals) for run, totals in self._log.spent.items() if (home.runs / run).is_dir()
        }
        for entry in entries(home.audit, last_restore(home).log_entries) if spent else ():
            if entry["kind"] == "budget.sums" and (totals := spent.get(entry["subject"])):
                totals.update({row[1]: sum(row[3:]) for row in entry["detail"]["rows"] if row[1] in totals})
        return spent

    def _activate_policy(self) -> None:
        """Activate the original's last policy, unless an operator has chosen one since. Without its bundle, stop all work."""
        home, logged, place = self._home, self._log.policy, rollout.folder(self._home)
        versions = rollout.load_versions(place)
        if not logged or not logged["number"] > versions.number == last_restore(home).policy_number:
            return
        version = rollout.Version(logged["revision"], logged["digest"])
        if version == versions.active or rollout.activate_stored(home, version, self._policies):
            rewrite_restore(home, policy_number=rollout.load_versions(place).number)
            self._repeated["policies"] += version != versions.active
            return
        if (
            standing := fence_of(home).orders().standing.get(PLATFORM)
        ) is None or standing.level < Level.QUARANTINE:
            reason = (
                f"the policy {version.revision} was activated after the backup, and its bundle is missing or rejected: "
                "load a policy with `aip policy reload`, and then lift this order"
            )
            raise_order(home, PLATFORM, reason, self._by, time.time(), Level.QUARANTINE)
        rewrite_restore(home, policy_number=-1)
        self._not_repeated["the policy, so a kill order stops all work (`aip kill status`)"] = 1

    def _revoke(self, record: Callable[[Sequence[Any]], None]) -> None:
        home, log, now = self._home, self._log, time.time()
        if not (log.revoked_keys or log.roles or log.taken_back):
            return
        with ProjectStore(home).changed(record) as page:
            of_agents = log.revoked_keys - page.keys.keys()
            for key in (page.keys[id] for id in log.revoked_keys - of_agents):
                if not key.revoked_at:
                    page.keys[key.id] = msgspec.structs.replace(key, revoked_at=now)
                    self._repeated["revoked keys"] += 1
            for (name, person), role in log.roles.items():
                had = project.role_of(person) if (project := page.projects.get(name)) else None
                if project and had is not None and not (role is not None and role.covers(had)):
                    members = {who: its for who, its in project.members.items() if not is_same(who, person)}
                    page.put(
                        msgspec.structs.replace(
                            project, members=members | ({} if role is None else {person: role})
                        )
                    )
                    self._repeated["removed roles" if role is None else "lowered roles"] += 1
            for project in [project for name, project in page.projects.items() if name in log.taken_back]:
                lost = log.taken_back[project.name]
                # A removed project keeps its data, but lets nobody in, and uses and sells nothing.
                left = msgspec.structs.replace(
                    project,
                    members={} if lost is None else project.members,
                    uses=tuple(use for use in project.uses if lost is not None and use not in lost),
                    offers={
                        name: offer
                        for name, offer in project.offers.items()
                        if lost is not None and name not in lost
                    },
                )
                self._repeated["rights of projects"] += page.put(left) != project
        for id in of_agents if stores.CREDENTIALS.at(home).exists() else ():
            from aip.actors.serving.issuer import Issuer

            with suppress(
                NotFound
            ):  # It was issued after the backup, so the restored platform does not know it.
                Issuer(home).revoke({"id": id}, record)
                self._repeated["revoked credentials"] += 1

    def _remove(self, path: Path, what: str) -> None:
        """Delete a file that has come from the backup. One that was written since has a later time."""
        if path.exists() and path.stat().st_mtime <= self._log.taken_at_s:
            remove_path(path)
            self._repeated[what] += 1

    def before_start(self, record: Callable[[Sequence[Any]], None]) -> Settlement:
        """Apply all that needs no running platform, and leave the erasures to its first start. No platform may be running."""
        log = self._log
        self.restrict(record)
        with ThreadPoolExecutor(1) as thread:  # The caller may have an event loop of its own.
            thread.submit(asyncio.run, self._raise_stored_sums()).result()
            thread.submit(asyncio.run, self._enter_stored_effects()).result()
        restore = last_restore(self._home)
        # The backup of a stopped platform has no hold, but the original may have started again.
        if restore.is_unsettled and not restore.resumes and (log.effects or log.states):
            rewrite_restore(self._home, held_before_s=restore.restored_at_s)
        if log.erasures:
            owed = restore.erasures or Erasures()
            merged = (
                getattr(owed, name) | getattr(log.erasures, name) for name in Erasures.__struct_fields__[1:]
            )
            rewrite_restore(self._home, erasures=Erasures(self._by, *merged))
        rewrite_restore(self._home, is_unsettled=False)
        result, erased = self.result(), log.erasures
        erasures = (
            len(erased.people) + len(erased.conversations) + len(erased.memories) + len(erased.mentions)
        )
        result.repeated |= +Counter({"erasures, at the first start": erasures})
        return result

    def _sums(self) -> tuple[Sums, Sums]:
        """Return the totals of budgets, and those of rules. The latter include what the restored platform has added."""
        of_rules = Counter(self._log.rule_sums)
        for entry in entries(self._home.audit, last_restore(self._home).log_entries) if of_rules else ():
            for ends_s, key, _, growth in (
                self._disclosed(entry)["detail"].get("sums", ()) if entry["kind"] == "rule.sums" else ()
            ):
                if (ends_s, key) in of_rules:
                    of_rules[ends_s, key] += growth
        self._repeated["sums of budgets"], self._repeated["sums of rules"] = (
            len(self._log.sums),
            len(of_rules),
        )
        return _current(self._log.sums), _current(of_rules)

    async def _raise_stored_sums(self) -> None:
        from aip.actors.records.stored_ledger import open_ledger
        from aip.actors.root.rule_memory import RuleMemoryKeeper

        of_budgets, of_rules = self._sums()
        if of_budgets:
            ledger, journal = open_ledger(self._home, "aip restore")
            try:
                # This record changes nothing, but a snapshot needs a new one.
                journal.append((CHANGE, encode((time.time(), Forget("")))))
                for row in of_budgets:
                    ledger.raise_to(*row)
                await journal.compact()
            finally:
                await journal.close()
        if of_rules:
            keeper = RuleMemoryKeeper(self._home, time.time)
            try:
                await keeper.raise_sums(of_rules)
            finally:
                await keeper.close()

    def judged(self, platform: Platform) -> Settlement:
        """Return what `settle` would do with the held work."""
        result = self.result()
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
        effects = self._effects()
        for start in range(0, len(effects), ROWS_AT_ONCE):
            platform.get(platform.shard.enter_logged(effects[start : start + ROWS_AT_ONCE]))
        requests = platform.orchestrator.count_spending, platform.rule_memory.raise_sums
        for request, sums in zip(requests, self._sums(), strict=True):
            for start in range(0, len(sums), ROWS_AT_ONCE):
                platform.get(request(sums[start : start + ROWS_AT_ONCE]))
        for run in self._spent():
            platform._runs.recount(run)
        if self._log.erasures:
            erased, left = repeat(
                platform, platform._calls.joined, msgspec.structs.replace(self._log.erasures, by=self._by)
            )
            self._repeated += erased
            self._not_repeated += Counter({"person.erased": left})
        verdicts, result = self._verdicts(platform), self.result()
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
        erase_records(
            platform, self._log.erasures.mentions, self._by
        )  # Held work is erased only once it has ended.
        result.repeated, result.not_repeated = dict(+self._repeated), dict(self._not_repeated)
        counts = {action: len(getattr(result, action)) for action in (*ACTIONS, "held")}
        detail = {"entries": result.entries, "complete": result.is_complete, **counts}
        platform.get(
            platform.audit.enter(batch_by(self._by, [("home.settled", "restore", detail)], time.time()))
        )
        return result

    def result(self) -> Settlement:
        """Return the summary of the log and of what has been repeated so far, without verdicts on the held work."""
        log = self._log
        return Settlement(
            log.entries,
            log.ends_at_s,
            log.is_complete,
            repeated=dict(+self._repeated),
            not_repeated=dict(self._not_repeated),
        )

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

    def _effects(self) -> list[tuple[str, str, bool]]:
        """Return the agent, the key and the completion of each logged effect that restored or new work could repeat."""
        effects = [
            (agent, key, effect.is_done)
            for (agent, key), effect in self._log.effects.items()
            if effect.has_key
            and (not effect.run or BUSINESS in key or (self._home.runs / effect.run).is_dir())
        ]
        self._repeated["keys of effects"] = len(effects)
        return effects

    async def _enter_stored_effects(self) -> None:
        from aip.actors.shard.doubts import logged_records

        if not (effects := self._effects()):
            return
        storage, state = DiskStorage(stores.CHECKPOINTS.at(self._home), holder="aip restore"), ShardState()
        journal = StateJournal(storage, state, form=FORM)
        try:
            for record in logged_records(state.table, effects):
                journal.append((RECORD_KIND, encode_record(record)))
                state.table.apply(record)
        finally:
            await journal.close()

    def _end_services(self, platform: Platform) -> None:
        ended = last_restore(self._home).ended_services
        for run in platform.runs():
            if run["run"] in ended and run["state"] not in ENDED:
                platform._act(run["run"], "cancel", self._by, reason=REASON)
                self._repeated["cancelled services"] += 1


def settle_without_log(home: Home, record: Callable[[Sequence[Any]], None]) -> None:
    """Let a restored data directory start on the operator's word that no newer log exists. Raises `UsageError`."""
    if not last_restore(home).restored_at_s:
        raise _not_restored(home)
    if last_restore(home).is_unsettled:
        record([("home.settled", "restore", {"without_log": True})])
        rewrite_restore(home, is_unsettled=False)


def offline_recorder(home: Home, by: str) -> Callable[[Sequence[Any]], None]:
    """Return a function that writes changes to the audit log of a data directory in which no platform runs."""

    def record(changes: Sequence[Any]) -> None:
        with OfflineLog(home.audit, audit_signer(home), Vault(PersonKeyFolder(home), os.urandom)) as log:
            log.enter(batch_by(by, changes, time.time()))

    return record


def _not_restored(home: Home) -> UsageError:
    return UsageError(
        f"{home.root} was not restored from a backup",
        hint="run `aip restore FILE` first, or name the restored data directory with --home",
    )


def _current(sums: Mapping[tuple[int, str], int]) -> Sums:
    now = time.time()
    return [(ends_s, name, amount) for (ends_s, name), amount in sums.items() if not 0 < ends_s <= now]
