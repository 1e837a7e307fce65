"""Erases a person's data in all projects and stores (semantics U5).

Messages are erased first, because delivering a leftover message would recreate an agent's state. The keys that decrypt the
person's audit entries are erased last, because each step writes such entries. A failed step is reported and does not stop the
others; repeating the erasure completes it.

The report's `kept` names whatever may still be the person's, each with its places. `receipts.py`, `mentions.py` and
`actors/shard/erasure.py` have the rules for the application's databases, for the records of others, and for agents' states.
"""

from __future__ import annotations

import os
import re
import shlex
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from typing import TYPE_CHECKING, Any

from aip.actors.base.run_log import erase_lines
from aip.actors.clients.shard import ErasedStates, ShardClient
from aip.actors.records.run_spec import ownership, read_spec
from aip.actors.retention.artifacts import GRACE_S

from ..base.ids import ANY, name_of_key, person_name, project_of, well_known
from ..base.principals import is_same
from ..base.system.extras import lacks
from ..errors import AIPError, UsageError
from ..governance.audit.content import has_plain_content
from ..governance.audit.entry import batch_by
from ..governance.audit.erasure import PersonKeyFolder, Vault
from ..governance.audit.feed import FLUSH_EVERY_S
from ..governance.audit.segments import entries, lines, log_path
from ..governance.projects import ProjectStore
from ..governance.projects.names import names_file
from ..governance.projects.project import check_member
from ..memory.persons import Mentions, Person
from ..memory.store import folders
from ..orchestration.artifact import ArtifactStore
from ..orchestration.machine.run_lifecycle import ENDED
from ..orchestration.platform_ledger import pseudonym
from ..orchestration.stored_runs.transcript_reader import TranscriptReader
from ..runtime.guard.conversations import is_of
from ..runtime.state.owners import OwnedAgents, declared_owner
from ..runtime.state.shared_keys import KEYS_OF_PLANS
from ..storage import stores
from ..storage.settings import DATABASE_URL, Home
from ..storage.stores.removal import remove_person
from ..storage.stores.table import not_reached
from .conversations import erase_under, spellings_of
from .mentions import OF_WORK, Mentioned, in_audit_log, places
from .namesakes import known_people, namesakes_of
from .receipts import TABLE, Receipts
from .users import UserId, person_of

if TYPE_CHECKING:
    from ..results.platform import ErasureReport, KeptData
    from ..runtime.state.doubt import Doubt
    from .connection import Connection

NOT_REACHED = (
    *not_reached(),
    "backups, exports, the logs of Ray and of replicas, and copies at vendors and tools",
)
_DELETE_ROWS = 'DELETE FROM "{schema}".inbox WHERE id = ANY (ARRAY{ids}::bigint[])'
SEARCH_S_MAX = 600.0  # The shard reads all that it has stored.
_INBOX = ["table:inbox"]
_OF_RUN = [*places(stores.RUNS, stores.ARTIFACTS, stores.ORCHESTRATOR, stores.RUN_INDEX), *OF_WORK]
_STATES, _AUDIT = places(stores.CHECKPOINTS), places(stores.AUDIT)
_WHY_KEPT = {
    "written": "the state of {}, which others have written too",
    "keyed": "the state of {}, whose key is their id",
    "named": "the state or the results of {}, which name them",
}


def erase_folders(home: Home, person: str) -> int:
    """Delete a person's folder from each store that needs no other erasure step. Return how many folders were deleted."""
    return sum(remove_person(home, store, person) for store in stores.ALL if store.erasure.step == "folder")


def person_to_erase(id: UserId, app: str | None) -> str:
    """Return the whole name of the person whom `Platform.erase` is given. Raises `UsageError`."""
    # An application's id without its `app` would name nobody, and the erasure would look complete.
    if app is None and not str(id).startswith("user:"):
        raise UsageError(
            f"nothing was erased: {id!r:.80} is not the whole name of a person",
            hint='pass `app` as for `as_user`, or write "user:NAME"',
        )
    return check_member(str(id)) if app is None else person_of(id, app)


class Erasure:
    """The erasure of one person's data. Nothing changes until `perform` is called.

    `kept` lists the person's data that cannot be erased, each item with a remedy. `states` has the addresses of agents that an
    operator has found to be the person's.
    """

    def __init__(self, platform: Connection, person: str, by: str, states: Sequence[str] = ()) -> None:
        self._owned, self.states = OwnedAgents(person, named=[*states]), list[str]()
        self._declared = set[tuple[str, str]]()  # Each `belongs_to`, after the project that has it.
        self._platform, self._person, self._by = platform, person, by
        self._page = ProjectStore(platform.home).page()
        self._spellings = spellings_of(platform, person)
        self.erased = Counter[str]()
        self.kept: list[KeptData] = []
        self.runs: dict[str, float] = {}  # The person's finished workflow runs, with their finish times.
        self._services: list[str] = []
        self._open_runs: list[
            str
        ] = []  # The person's unfinished workflow runs, whose agents keep their states.
        # Maps the id of each of the platform's runs to the person who submitted it.
        self._submitters: dict[str, str] = {}
        # Other people whose ids differ only in case. Transcripts, memories and audit keys cannot distinguish them.
        self.namesakes: list[str] = []
        self._seen_doubts: set[str] = set()
        self._found: ErasedStates | None = None  # The shard's answer, once it has erased.
        self._look()

    def _keep(self, what: str, remedy: str, kept_in: list[str]) -> None:
        self.kept.append({"what": what, "remedy": remedy, "places": [*kept_in]})

    @contextmanager
    def _trying(self, what: str, kept_in: list[str]) -> Iterator[None]:
        try:
            yield
        except AIPError as error:
            self._keep(f"{what}: {error.message}", error.hint or "repeat this command", kept_in)
        except (OSError, ValueError) as error:
            self._keep(f"{what}: {error}", "see `aip doctor`", kept_in)

    def _keep_doubts(self, is_meant: Callable[[Doubt], bool]) -> bool:
        """Add the new effects in doubt that satisfy `is_meant` to `kept`, and return whether there are any."""
        count = len(self.kept)
        with self._trying("effects in doubt", _STATES):
            # Only the whole list has the effects that are still being retried.
            every = self._platform._doubts(None, with_closed=True)
            new = [doubt for doubt in every if not (doubt.is_closed or doubt.id in self._seen_doubts)]
            self._seen_doubts.update(doubt.id for doubt in new)
            for doubt in filter(is_meant, new):
                self._keep(f"the effect in doubt {doubt.id}", f"aip effects resolve {doubt.id}", _STATES)
        return len(self.kept) > count

    def _look(self) -> None:
        platform, person, page = self._platform, self._person, self._page
        for row in platform.runs():
            run, is_over = row["run"], row["state"] in ENDED
            self._submitters[run] = row["submitted_by"]
            with self._trying(f"run {run}", _OF_RUN):
                if is_service := bool(ownership(platform.home, run).serves):
                    self._services.append(run)
                if row["state"] == "unreadable":
                    if is_same(ownership(platform.home, run).submitted_by, person):
                        self._keep(
                            f"their run {run}, which is unreadable", "restore it from a backup", _OF_RUN
                        )
                elif is_same(row["submitted_by"], person) and is_over and not is_service:
                    self.runs[run] = row["finished_at_s"] or 0.0
                elif is_same(row["submitted_by"], person):
                    what = f"their {'service' if is_service else 'run'} {run}, which is {row['state']}"
                    self._keep(what, f"aip run rm {run}" if is_over else f"aip cancel {run}", _OF_RUN)
                    self._open_runs += [run] * (not is_service)
        for schedule in platform.schedules():
            if is_same(schedule["created_by"], person):
                self._keep(
                    f"their schedule {schedule['name']}",
                    f"aip schedule rm {schedule['name']}",
                    places(stores.ORCHESTRATOR, stores.SCHEDULES),
                )
        for project in page.projects.values():
            if project.role_of(person) is not None:
                self._keep(
                    f"their role in {project.name}",
                    f"aip project grant {project.name} {shlex.quote(person)} --take-back",
                    places(stores.PROJECTS, stores.NAMES),
                )
        for key in page.keys.values():
            if is_same(key.person, person) and key.state(time.time()) == "good" and not key.code:
                self._keep(
                    f"their key {key.id}",
                    f"aip project key {key.project} --revoke {key.id}",
                    places(stores.PROJECTS, stores.NAMES),
                )
        with self._trying("the agents that are declared as theirs", _STATES):
            self._read_declarations()
        self.has_doubts = self._keep_doubts(
            lambda doubt: is_same(doubt.person, person) or doubt.agent in self._owned
        )
        names = set[str]()
        with self._trying("the search for namesakes", OF_WORK):
            names.update(known_people(platform.home, platform))
        with self._trying("the search for namesakes in transcripts", OF_WORK):
            self.namesakes = namesakes_of(platform.home, person, names)
        others = sorted(
            name for name in names if person_name(name) == person_name(person) and not is_same(name, person)
        )
        for name in others:
            self._keep(
                f"the conversations and runs of {name}",
                f"if that is the same person: aip erase {shlex.quote(name)}"
                + " --namesakes" * bool(self.namesakes),
                _OF_RUN,
            )

    def _read_declarations(self) -> None:
        """Add the `belongs_to` of each scope to `_owned`."""
        platform, patterns = self._platform, self._owned.patterns
        predecessors = platform.get(platform.orchestrator.membership()).predecessors
        for record in platform.get(platform.registry.manifests()):
            if pattern := record.manifest.get("belongs_to"):
                project = project_of(record.name)
                keepers = (
                    well_known(f"{KEYS_OF_PLANS}{plan}.{name}", project)
                    for plan, names in record.plans.items()
                    for name in names
                )
                patterns.update(
                    dict.fromkeys((record.name, *predecessors.get(record.name, ()), *keepers), pattern)
                )
                self._declared.add((project, pattern))
        for run in self._services if patterns else ():
            with self._trying(f"the agents of {run} that are declared as theirs", _STATES):
                for name, manifest in read_spec(platform.home, run).manifests().items():
                    patterns[f"{run}.{name}"] = manifest.get("belongs_to", "")

    @property
    def shared(self) -> str:
        """The data of namesakes that would be erased too."""
        return f"the transcripts, memories and audit content of {', '.join(self.namesakes)}"

    def report(self, reason: str, *, with_mentions: bool, dry_run: bool) -> ErasureReport:
        """Erase the data, or with `dry_run` only search it, and return the outcome."""
        vault = Vault(PersonKeyFolder(self._platform.home), os.urandom)
        if dry_run:
            self.look_for_mentions(vault, dry_run=True)
        else:
            self.perform(vault, reason, with_mentions=with_mentions)
        self._keep_data_folders()
        return {
            "person": self._person,
            "dry_run": dry_run,
            "runs": [*self.runs],
            "states": self.states,
            "erased": dict(+self.erased),
            "kept": self.kept,
            "not_reached": [*NOT_REACHED],
        }

    def look_for_mentions(self, vault: Vault, *, dry_run: bool = False) -> None:
        """Add to `kept` the data that belongs to other people and mentions this person."""
        with self._trying("the inbox of transactions", _INBOX):
            self._search_inbox(erases=False)
        with self._trying("mentions in the work of others", OF_WORK):
            mentioned = self._mentioned()
            for kept in mentioned.kept(dry_run=dry_run):
                self._keep(*kept)
            self._keep_states(mentioned)
        with self._trying("mentions in effects in doubt", _STATES):
            mentions = Mentions(self._person)
            for doubt in self._platform._doubts(None, with_closed=True):
                what = f"the effect in doubt {doubt.id}"
                is_new = not doubt.is_closed and all(kept["what"] != what for kept in self.kept)
                if is_new and mentions.are_in(None, given=[doubt.says, doubt.given]):
                    self._keep(what, f"aip effects resolve {doubt.id}", _STATES)
        with self._trying("the memories of their agents", places(stores.MEMORY)):
            self._keep_memories()
        with self._trying("mentions in the audit log", _AUDIT):
            for kept in in_audit_log(self._platform, vault, self._person, self._submitters):
                self._keep(*kept)

    def _search_states(self, *, dry_run: bool) -> ErasedStates:
        """Search the states and results of agents, except those that stay or go with the person's runs."""
        shard, spared = (
            ShardClient(self._platform.peers, timeout_s=SEARCH_S_MAX),
            [*self._open_runs, *self.runs],
        )
        return self._platform.get(shard.erase_person(self._owned, spared, dry_run))

    def _erase_states(self) -> None:
        found = self._found = self._search_states(dry_run=False)
        self.erased.update(states=len(found.states), results=found.results)
        if found.busy:
            what = f"the memory of {found.busy} agents whose states are erased, and that are still in a call"
            self._keep(
                what,
                "repeat this command when the calls have ended; `aip kill ADDRESS` ends one now",
                _STATES,
            )

    def _keep_states(self, mentioned: Mentioned) -> None:
        found = self._found or self._search_states(dry_run=True)
        self.states = found.states
        if found.anonymous:
            more = ", …" * (found.anonymous > len(found.some_anonymous))
            self._keep(
                f"states and results that name no person, as an earlier release stored them ({found.anonymous}): "
                + ", ".join(found.some_anonymous)
                + more,
                f"for each agent that is theirs: aip erase {shlex.quote(self._person)} --state ADDRESS",
                _STATES,
            )
        for agent, why in found.kept.items():
            if not mentioned.covers(agent):
                self._keep(
                    _WHY_KEPT[why].format(agent),
                    "remove their part with the agent's own code; or if all of it is theirs: "
                    f"aip erase {shlex.quote(self._person)} --state {shlex.quote(agent)}",
                    _STATES,
                )

    def _keep_memories(self) -> None:
        """Report the memory of each agent that is declared as the person's.

        All agents with one key share a memory, such as `profile/4711` and `order/4711`, and an item does not name its writer.
        """
        home, person = self._platform.home, Person(self._person)
        memories = {
            (project, folder.name)
            for project, pattern in self._declared
            for folder in folders(home, project)
            if is_same(declared_owner(pattern, name_of_key(folder.name)), self._person)
        }
        for project, key in sorted(memories):
            if person.has_id(name := name_of_key(key)):
                continue  # `_erase_memories` erases or reports a memory that has their whole id as its name.
            about = self._platform.call(f"{well_known('memory', project)}/{key}", "about")
            if count := about["items"] + about["relations"]:
                quoted = shlex.quote(name)
                self._keep(
                    f"the memory {name}, which their agent shares with every agent of that key ({count})",
                    f"in the project {project or 'default'}, list it with `aip memory export {quoted}`, remove their part "
                    f"with `aip memory forget {quoted} ID…`, and repeat this command",
                    [f"{stores.MEMORY.relative()}/{project or 'default'}/{key}"],
                )

    def _keep_data_folders(self) -> None:
        """Report each data folder that has a file, since only its agent's code can read that."""
        home = self._platform.home
        for folder in sorted(stores.DATA.at(home).glob("*/*/")):
            if any(path.is_file() for path in folder.rglob("*")):
                place = folder.relative_to(home.root).as_posix()
                what = f"whatever agents have written of them to {place}"
                self._keep(what, "remove it with the agent's own code", [place])

    def _search_inbox(self, *, erases: bool) -> None:
        """Delete the person's own messages in the database's inbox, or else add those that name them to `kept`."""
        if not self._platform.home.has_database:
            return
        from ..consensus.postgres import inbox  # Imported late: it needs the extra for PostgreSQL.
        from .database import DatabaseClient

        if (client := DatabaseClient.of(self._platform.home)) is None:
            raise UsageError(
                "its database is not named here", hint=f"set {DATABASE_URL}, and repeat this command"
            )
        person, rows = self._person, client.run(inbox.messages)
        own = {id for id, sent in rows.items() if is_same(sent.by, person) or is_of(sent.target, person)}
        mentions, schema = Mentions(person), client.database.schema

        def deletion(ids: Iterable[int]) -> str:
            return _DELETE_ROWS.format(schema=schema, ids=sorted(ids))

        if erases:
            client.run(lambda connection: connection.execute(deletion(own)))
            self.erased["messages"] += len(own)
        elif ids := [id for id in rows.keys() - own if mentions.are_in(None, given=rows[id])]:
            self._keep(
                f"messages in `aip database inbox` that name them ({len(ids)})",
                f"to give them up: {deletion(ids)}",
                _INBOX,
            )

    def _mentioned(self) -> Mentioned:
        return Mentioned(self._platform, self._owned, self.runs, self._services)

    def perform(self, vault: Vault, reason: str, *, with_mentions: bool = False) -> None:
        platform, person, by, home = self._platform, self._person, self._by, self._platform.home
        tenants = sorted({"", *(project.tenant for project in self._page.projects.values())})
        with self._trying("the inbox of transactions", _INBOX):
            self._search_inbox(erases=True)
        for tenant, name in product(tenants, self._spellings):
            with self._trying("messages", OF_WORK):
                self.erased["messages"] += platform.get(
                    platform.broker.erase_messages(name, tenant, [*self.runs])
                )
        store = ArtifactStore(home.artifacts)
        for run in self.runs:
            with self._trying(f"run {run}", _OF_RUN):
                # Removing a run does not delete artifacts (stored results) that were used within the last `GRACE_S` seconds, so
                # wait until they are old enough.
                touched_s = max(map(store.touched_s, store.held_by(run) | store.dropped_by(run)), default=0.0)
                time.sleep(min(GRACE_S, max(0.0, touched_s + GRACE_S - time.time())))
                self.erased["runs"] += len(platform.get(platform.orchestrator.remove_run(run, by)))
        for tenant, name in product(tenants, self._spellings):
            # The journals still contain records of the runs removed above. This step compacts the journals, which drops those.
            with self._trying("conversations", OF_WORK):
                done = erase_under(platform, name, tenant, by)
                self.erased.update({kind: done[kind] for kind in ("messages", "agents", "transcripts")})
        for tenant in tenants:
            with self._trying("memories", places(stores.MEMORY)):
                self._erase_memories(tenant)
        for name in self._spellings:
            with self._trying("transcripts and spending", [*OF_WORK, *places(stores.LEDGER)]):
                lost = TranscriptReader(home.state).unindexed(name)
                self.erased["transcripts"] += platform.get(
                    platform.shard.erase_transcripts(name, None, by, None, lost)
                )
                platform.get(platform.orchestrator.erase_spender(name, None))
            with self._trying("logins", places(stores.LOGINS)):
                self._erase_logins(name)
            with self._trying("their folders", ["."]):
                if count := erase_folders(home, name):
                    self.erased["folders"] += count
        # The erasure has cut off running effects, and has blanked their doubts.
        self._keep_doubts(lambda doubt: is_same(doubt.person, person) or not (doubt.person or doubt.says))
        # Wait until the stopped work has flushed its last log lines and audit entries.
        time.sleep(3 * FLUSH_EVERY_S)
        for run, name in product(self._services, self._spellings):
            with self._trying(f"the log of {run}", places(stores.RUNS)):
                self.erased["log_lines"] += erase_lines(home.runs, run, name)
        if with_mentions:
            with self._trying("mentions in the work of others", OF_WORK):
                self.erased.update(self._mentioned().erase(by))
        elif self._owned:
            with self._trying("the work of their agents", OF_WORK):
                self.erased.update(self._mentioned().erase_owned(by))
        with self._trying("states and results of agents", _STATES):
            self._erase_states()
        handed_on = dict[str, Any]()
        with self._trying("receipts of transactions", [TABLE]):
            receipts = Receipts(platform, self._owned, [*self.runs, *self._open_runs])
            self.erased["receipts"] += receipts.erase()
            handed_on = receipts.handed_on(
                is_work_left=any(kept["places"] in (OF_WORK, _OF_RUN) for kept in self.kept)
            )
            for kept in receipts.kept():
                self._keep(*kept)
        with self._trying("the audit log", _AUDIT):
            self._erase_audit(vault, reason, handed_on)
        # `kept` lists the person's data that could not be erased. That data may refer to the person's entry in the names file,
        # so remove the entry last, and only if `kept` is empty.
        if not self.kept and names_file(home).current().began_at:
            with self._trying("their name", places(stores.NAMES)), names_file(home).changed() as names:
                names.forget(person)
        self.look_for_mentions(vault)

    def _erase_logins(self, person: str) -> None:
        if lacks("mcp") and not stores.LOGINS.at(self._platform.home).exists():
            return
        from ..protocols.mcp.personal_login import erase_logins  # Imported here because it loads the MCP SDK.

        for url, is_confirmed in self._platform.get(erase_logins(self._platform.home, person)):
            self.erased["logins"] += 1
            if not is_confirmed:
                self._keep(f"their consent at {url}, whose tokens are deleted here", "revoke it there", [url])

    def _erase_memories(self, tenant: str) -> None:
        call, kind = self._platform.call, well_known("memory", tenant)
        for memory in call(f"{kind}/{ANY}", "memories") if folders(self._platform.home, tenant) else ():
            with self._trying(f"the memory {memory['name']}", places(stores.MEMORY)):
                done = call(f"{kind}/{memory['key']}", "erase", {"person": self._person, "report": True})
                self.erased["memory_items"] += done["erased"]
                if count := done.get("anonymous"):
                    self._keep(
                        f"items of the memory {memory['name']} that name neither a person nor a writer ({count})",
                        f"list them in its project: aip memory export {shlex.quote(memory['name'])}",
                        places(stores.MEMORY),
                    )
                if done["doubtful"]:
                    what = f"items of the memory {memory['name']} that may mean them ({done['doubtful']})"
                    self._keep(
                        what,
                        f"list them in its project: aip memory erase {shlex.quote(self._person)} --dry-run",
                        places(stores.MEMORY),
                    )

    def _erase_audit(self, vault: Vault, reason: str, receipts: dict[str, Any]) -> None:
        platform = self._platform
        # A platform restored from an earlier backup uses this entry to repeat the erasure.
        erased = [("person.erased", pseudonym(name), receipts) for name in self._spellings]
        platform.get(platform.audit.enter(batch_by(self._by, erased, time.time())))
        names = [*vault.spellings(self._person, lines(log_path(platform.home.audit)))]
        self.erased["audit_keys"] += len(names)
        for name in names:
            platform.get(platform.audit.erase(name, self._by, reason))
        # The lookahead keeps `user:ada` from matching `user:adam`.
        marks = re.compile(f"({'|'.join(map(re.escape, (*self._spellings, *self.runs)))})(?![A-Za-z0-9@_-])")
        if plain := sum(
            has_plain_content(entry["kind"], entry["detail"]) and marks.search(str(entry)) is not None
            for entry in entries(platform.home.audit)
        ):
            self._keep(
                f"plain content in audit entries of an earlier version ({plain})",
                "aip audit retain, once they are old enough",
                _AUDIT,
            )
