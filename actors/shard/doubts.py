"""Lists the effects in doubt, whose outcome is unknown (`aip.runtime.state.doubt`), and finds new ones after a process dies.

A process that dies cannot report its effects, and its last audit entries are lost. So the checkpoint shard runs a *review*. It
finds the effects that the audit log shows as begun, and looks them up in its own records. If the shard has an effect's outcome,
it writes the missing audit entry (E5). Otherwise the effect is in doubt, unless it is a transaction (E14).

An effect's intent precedes its audit entry, and a busy process dies with many effects between the two. Their next attempts find
them in doubt as well. So the shard journals the process of each open intent, and the review lists those too.

A person, or the effect's `verify=` function, resolves a doubt by stating the effect's outcome. The shard then takes these
steps in order:

    1  It writes `effect.resolved` to the audit log, and syncs the log.
    2  It journals the outcome, and syncs the journal.
    3  It writes the outcome to the audit log.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from aip.base.ids import project_of, well_known
from aip.errors import AIPError, NotFound, UsageError
from aip.governance.audit.entry_fields import unended_effects
from aip.governance.audit.lookup import about_effects
from aip.governance.audit.segments import log_path
from aip.results.approvals import BusinessKeyView
from aip.runtime import codec
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.delivery.placement import Membership
from aip.runtime.guard.approval import COMMENT_CHARS_MAX
from aip.runtime.guard.row_index import Found
from aip.runtime.guard.waiting import Place, Reader, WaitQuery
from aip.runtime.ports import CellLost, EffectGrant, NotSent
from aip.runtime.state import business_keys, effect_table
from aip.runtime.state.checkpoint import MADE, CheckpointTable
from aip.runtime.state.checkpoint_records import DoubtRecord, EffectRecord, NamesRecord, OpenIntent
from aip.runtime.state.doubt import Doubt, Verdict
from aip.runtime.state.doubt_index import DoubtIndex, Roles, agent_name
from aip.runtime.state.key_names import name_in
from aip.runtime.state.open_doubts import Call, Caution
from aip.runtime.state.shared_keys import BUSINESS, business_key, business_parts
from aip.runtime.waits import how_to_resolve

from ..base.process import Process, only_clients
from ..clients.effects import EffectsClient
from ..clients.shard import DOUBTS_PAGE_MAX, ShardClient
from ..ipc.request import handles
from ..records.earlier_holders import earlier_holders
from ..records.left_effects import is_left_running
from ..records.pool import run_of
from .retried_effects import RetriedEffects

SETTLE_S = 0.3  # The wait before a review, for entries still in flight to the audit log.
# The maximum fraction of time spent on reviews, each of which reads the audit log's newest segment. The review of a process
# that has died with open intents does not wait for this.
REVIEW_SHARE_MAX = 0.05
AGAIN_S = 2.0
# The recorded result of an effect that was queued for later delivery. The broker delivers it, so it is not in doubt.
_KEPT = codec.encode({"kept": True})
# The warning omits the effect's key, its arguments, its error and the agent's key, since each may hold personal data.
WARNING = (
    "the effect %(effect)r of %(agent)s is in doubt as %(id)s: it may or may not have happened. Check the outside system, "
    "then call `resolve_effect(%(id)r, happened, result)` or run `%(command)s`"
)
ENDED, REPLACED = "its process has ended", "its process was replaced"
MAY_STILL_RUN = (
    "the earlier holder, {}, has lost its lease but may still be running, and may perform the effect when it wakes: "
    "make sure that it has ended before you check the outside system"
)
_log = logging.getLogger("aip.effects")


class ShardDoubts:
    def __init__(
        self,
        process: Process,
        table: CheckpointTable,
        keep: Callable[..., None],
        durable: Callable[[], Awaitable[None]],
        members: Callable[[], Awaitable[Membership]],
        intents: dict[tuple[str, str], OpenIntent],
    ) -> None:
        self._process = process
        self._table = table
        self._keep = keep
        self._durable = durable
        self._members = members
        self._index = DoubtIndex()
        table.on_doubt = self._index.put
        for doubt in (*table.closed_doubts.values(), *table.doubts.values()):
            self._index.put(doubt.id, doubt)
        self._resolving = asyncio.Lock()  # If two people resolve at once, only the winner is logged.
        self._acting: set[str] = set()  # The processes that have begun effects.
        self._touched: set[str] | None = (
            # While the audit log is being searched for unfinished effects, this collects the keys of effects that begin or end.
            # The log may not show those changes yet.
            None
        )
        # The keys of the transactions that dead processes have left open. Their next record sets off a review, since a newer
        # version of the agent logs the outcome under another address.
        self._transactions: set[str] = set()
        self._intents = intents  # Those without an outcome or a doubt, by their places in the ledger.
        self._wanted, self._is_urgent = asyncio.Event(), asyncio.Event()
        self.retried = RetriedEffects(process, table.doubts, lambda doubt: self._list(doubt, is_audited=True))
        if len(table):
            self._wanted.set()

    def begun(
        self, record: EffectRecord, agent: str, key: str, is_idempotent: bool, retried_by: str
    ) -> EffectRecord:
        """Note the calling process's intent for the effect `key` of `agent`, and return its record for the journal."""
        self.recorded(record, key)
        # No action precedes its audit entry. So an idempotent effect without one needs no person.
        if (peer := PEER.get()) is None or is_idempotent or key.startswith("aip.requester:"):
            return record
        intent = self._intents[record.agent, record.key] = OpenIntent(
            str(peer), agent, key, self._process.clock(), retried_by
        )
        return replace(record, intent=intent)

    def recorded(self, record: EffectRecord, key: str) -> None:
        """Note that the calling process has begun or ended the effect `key`.

        The shard needs this when it searches for the unfinished effects of dead processes.
        """
        self._intents.pop((record.agent, record.key), None)
        if (peer := PEER.get()) is not None:
            self._acting.add(peer.name)
        if self._touched is not None:
            self._touched.add(key)
        if key in self._transactions:
            self._transactions.remove(key)
            self._wanted.set()

    def _reporter(self, doubt: Doubt) -> str:
        """Return the calling process. Raises `SenderNotAllowed` unless that may speak of `doubt`."""
        peer = PEER.get()
        if (
            peer is not None
            and peer.name not in self._acting
            and str(peer) != doubt.process
            and peer.name not in (self._table.holder(doubt.agent), EffectsClient.process)
        ):
            raise SenderNotAllowed(
                f"{peer} may not report an effect in doubt, since it does not hold {doubt.agent}"
            )
        return str(peer or "")

    @handles(ShardClient.doubt)
    async def _doubt(self, doubt: Doubt, is_audited: bool) -> str:
        reporter = self._reporter(replace(doubt, process=""))
        doubt = replace(doubt, process=doubt.process and reporter)
        if doubt.has_raised:  # The effect's outcome follows, and must not wait for a commit of this record.
            self._keep(DoubtRecord(doubt), DoubtRecord(doubt, False))
            return doubt.id
        id = self._list(doubt, is_audited)
        await self._durable()
        return id

    def _earlier_holders(self) -> list[str]:
        site = self._process.site
        return earlier_holders(site.home, self._process.clock()) if site.has_database else []

    def _list(self, doubt: Doubt, is_audited: bool) -> str:
        intent = self._intents.get(self._table.place(doubt.agent, doubt.key))
        if intent and intent.process != doubt.process and not self._table.doubt_of(doubt.agent, doubt.key):
            doubt = replace(doubt, process=intent.process, ended_at=0.0)
        if holders := self._earlier_holders():
            warning = MAY_STILL_RUN.format(" or ".join(holders))
            doubt = replace(doubt, why=f"{doubt.why.replace(ENDED, REPLACED)}; {warning}")
        id, record = self._table.decide_doubt(doubt)
        listed = self._table.doubts.get(id)
        self._keep(record)
        self._intents.pop(self._table.place(doubt.agent, doubt.key), None)
        if record is None or (listed and not listed.is_retried):
            return id
        if not (is_audited or listed):
            self._process.feed.note(
                "effect.unknown", record.doubt.agent, doubt.audited() | {"why": doubt.why}
            )
        if record.doubt.is_retried:
            self.retried.wanted.set()
            return id
        _warn(record.doubt)
        return id

    @handles(ShardClient.follow_doubt)
    async def _follow_doubt(self, id: str, has_ended: bool = False, asks_because: str = "") -> Doubt | None:
        if (doubt := self._table.doubts.get(id)) is None:
            return None
        reporter = self._reporter(doubt)
        if (doubt := await self._follow(id, reporter if has_ended else "", asks_because)) is None:
            return None
        await self._durable()
        # A replaced holder may wake and act, and the audit log may show that the effect has happened after a backup.
        may_act = self._earlier_holders() or self._table.effect(doubt.agent, doubt.key)[0] == MADE
        return (replace(doubt, process="", ended_at=0.0) if may_act else doubt).blanked()

    async def _follow(self, id: str, ended_in: str = "", asks_because: str = "") -> Doubt | None:
        """Note the end of a doubt's try if the process `ended_in` has made it, or if its process is gone."""
        doubt = self._table.doubts.get(id)
        process = doubt.process if doubt and doubt.is_running else ""
        is_gone = process not in ("", ended_in) and process not in await self._living()
        if (doubt := self._table.doubts.get(id)) is None:
            return None
        has_ended = doubt.process == process and (
            process == ended_in or (is_gone and not is_left_running(self._process.site.home, doubt.key))
        )
        if (followed := doubt.followed(self._process.clock() * has_ended, asks_because)) != doubt:
            self._keep(DoubtRecord(followed))
            if doubt.is_retried and not followed.is_retried:
                _warn(followed)
        return followed

    def announce_hold(self, doubt: Doubt) -> None:
        """Log that work has begun to wait for a decision on the name of a business key."""
        detail = {"doubt": doubt.id, "why": doubt.why} | ({"tenant": doubt.project} if doubt.project else {})
        self._process.feed.note("once.held", doubt.agent, detail)
        _log.warning("work is held as %(id)s: %(why)s", {"id": doubt.id, "why": doubt.why})

    @handles(ShardClient.doubts)
    async def _doubts(
        self,
        project: str | None = None,
        id: str = "",
        after: tuple[float, str] | None = None,
        with_closed: bool = False,
    ) -> list[Doubt]:
        # Besides clients, allow the kill switch's process, which notifies people of effects in doubt.
        only_clients("list effects in doubt", besides="kill")
        doubts = (
            doubt
            for listed in (self._table.doubts, self._table.closed_doubts if with_closed else {})
            for doubt in (filter(None, [listed.get(id)]) if id else listed.values())
            if project in (None, doubt.project) and (not after or (doubt.at, doubt.id) > after)
            if with_closed or id or not doubt.is_retried
        )
        return heapq.nsmallest(DOUBTS_PAGE_MAX, doubts, key=lambda doubt: (doubt.at, doubt.id))

    @handles(ShardClient.doubt_roles)
    async def _doubt_roles(self, project: str | None) -> list[Roles]:
        only_clients("list effects in doubt")
        return self._index.roles(project)

    @handles(ShardClient.doubts_of)
    async def _doubts_of(self, message: str) -> list[str]:
        only_clients("list effects in doubt")
        return self._index.of_work(message)

    @handles(ShardClient.doubt_page)
    async def _doubt_page(
        self, reader: Reader, query: WaitQuery, owner: str, held: list[Roles], start: Place, limit: int
    ) -> Found[Doubt]:
        only_clients("list effects in doubt")
        return self._index.page(
            reader, query, owner, {(of, tuple(roles)) for of, roles in held}, start, limit
        )

    @handles(ShardClient.cautions)
    async def _cautions(self, calls: list[Call], end_user: str | None) -> list[Caution | None]:
        only_clients("list effects in doubt", besides="kill")
        return [self._index.caution(call, end_user) for call in calls]

    @handles(ShardClient.resolved)
    async def _resolved(self, ids: list[str]) -> dict[str, bool]:
        closed = {id: self._table.closed_doubts.get(id) for id in ids if id not in self._table.doubts}
        resolved = {id: not doubt or not doubt.resolved_by or doubt.happened for id, doubt in closed.items()}
        await self._durable()
        return resolved

    @handles(ShardClient.resolve)
    async def _resolve(self, id: str, happened: bool, result: Any, by: str, comment: str) -> None:
        only_clients("resolve an effect")
        if not happened:
            await self._follow(id)
        await self._judge(id, happened, result, by, comment)

    @handles(ShardClient.settle)
    async def _settle(self, id: str, verdict: Verdict) -> None:
        if (doubt := self._table.doubts.get(id)) is not None:
            self._reporter(doubt)
        happened = verdict.result is not None
        comment = "" if happened else f"nothing was found {verdict.after_s:g} s or more after the try's end"
        # The prefix keeps an agent's code from signing with a person's name.
        await self._judge(
            id, happened, verdict, f"verify:{verdict.by.removeprefix('verify:')[:200]}", comment
        )

    async def _judge(self, id: str, happened: bool, result: Any, by: str, comment: str) -> None:
        table, feed = self._table, self._process.feed
        async with self._resolving:
            table.decide_resolve(id, happened, result)
            doubt = table.doubts[id]
            detail = doubt.audited() | {"by": by}
            verdict: dict[str, Any] = {"happened": happened, "comment": comment[:COMMENT_CHARS_MAX]}
            # The closed doubt keeps none of these, and the history of decisions needs them.
            verdict["arguments"] = doubt.says or doubt.given
            verdict["approvers"] = list(doubt.resolvers or doubt.approvers)
            verdict["is_private"] = doubt.is_private
            data = (result.result or codec.NIL) if isinstance(result, Verdict) else codec.encode(result)
            verdict["result_sha256"] = hashlib.sha256(data).hexdigest()
            await feed.record("effect.resolved", doubt.agent, detail | verdict)
            try:  # The real outcome may have arrived meanwhile.
                record = table.decide_resolve(id, happened, result)
                # The verdict is added to the listed doubt, which the second record of the same write closes.
                judged = replace(table.doubts[id], resolved_by=by, resolved_at=time.time(), happened=happened)
                self._keep(
                    DoubtRecord(judged),
                    DoubtRecord(judged, False) if isinstance(record, DoubtRecord) else record,
                )
            except AIPError as error:
                feed.note("effect.resolution_void", doubt.agent, detail | {"error": error.message})
                raise
            if isinstance(record, EffectRecord):
                self.recorded(record, doubt.key)
            await self._durable()
            await feed.record("effect.done" if happened else "effect.failed", doubt.agent, detail)

    @handles(ShardClient.business_key)
    async def _business_key(
        self, project: str, name: str, value: str, by: str, release: bool, comment: str
    ) -> BusinessKeyView:
        from ..clients.resolver import RegistryResolver

        only_clients("look a business key up")
        keys, cells = self._table.business, (await self._members()).cells()
        claim = keys.get(project, id := keys.id_of(project, name, value))
        if not (claim.work or claim.status):
            raise NotFound(
                f"nobody holds {name} for {value}",
                hint="a key's name is CLASS.CAPABILITY, as in account.collect, unless the code gives it another",
            )
        doubt = self._table.doubt_of(well_known("keys", project), business_key("", id))
        is_running = not doubt and claim.cell in {f"{cell.cell_id}#{cell.generation}" for cell in cells}
        resolver = RegistryResolver(self._process.peers, self._process.rng)
        is_open = bool(not doubt and claim.attempt and await resolver.is_open(project, claim.root))
        state = business_keys.state_of(claim, is_running=is_running, is_open=is_open)
        view = business_keys.view(
            name, claim, keys.details(project, id, claim), state, doubt.id if doubt else ""
        )
        if release and (doubt or is_running or is_open):
            raise UsageError(
                f"{name} for {value} cannot be released while it is {view['state']}",
                hint=f"first: {how_to_resolve(doubt.id)}"
                if doubt
                else f"wait for the end of {view['work']}, or cancel it",
            )
        # The value is encrypted for the holder's person, and so is erased with them.
        detail = {"key": business_key(f"once:{name}/{value}", id), "person": view["person"]}
        detail |= {"state": view["state"], "work": view["work"], "by": by}
        detail |= {"comment": comment[:COMMENT_CHARS_MAX]} | ({"tenant": project} if project else {})
        await self._process.feed.record("once.released" if release else "once.shown", name, detail)
        if release and keys.get(project, id) != claim:
            self._process.feed.note("once.release_void", name, detail)
            raise UsageError(f"{name} for {value} has changed meanwhile", hint="look at it again")
        if release:  # The last record lets the work that this value has held ask again.
            self._keep(*keys.decide_release(project, claim), NamesRecord(project))
        await self._durable()
        return view

    @handles(ShardClient.retire_key)
    async def _retire_key(self, project: str, name: str, successor: str, by: str, comment: str) -> None:
        only_clients("retire the name of a business key")
        async with self._resolving:
            record = self._table.business.names_of(project).decide_retire(name, successor)
            detail = {"successor": successor, "by": by, "comment": comment[:COMMENT_CHARS_MAX]}
            await self._process.feed.record(
                "once.retired", name, detail | ({"tenant": project} if project else {})
            )
            self._keep(record)
            await self._durable()

    @handles(ShardClient.enter_logged)
    async def _enter_logged(self, effects: list[tuple[str, str, bool]]) -> None:
        only_clients("enter the effects of a newer audit log")
        for record in logged_records(self._table, effects):
            self._keep(record)
        await self._durable()

    @handles(ShardClient.review_effects)
    async def _review_effects(self, ended: str) -> None:
        if ended in self._acting or (not ended and self._acting):
            self._acting.discard(ended)
            self._wanted.set()
        if any(ended in ("", intent.process.partition("#")[0]) for intent in self._intents.values()):
            self._wanted.set()
            self._is_urgent.set()

    async def keep_reviewing(self) -> None:
        while True:
            await self._wanted.wait()
            self._touched = set()
            await asyncio.sleep(SETTLE_S)
            self._wanted.clear()
            self._is_urgent.clear()
            began_s, pause_s = time.process_time(), 0.0
            try:
                await self._review(self._touched)
            except AIPError, NotSent, CellLost, OSError:  # Retry after an outage or a full disk.
                self._wanted.set()
                pause_s = AGAIN_S
            self._touched = None
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s + (time.process_time() - began_s) / REVIEW_SHARE_MAX):
                    await self._is_urgent.wait()

    async def _living(self) -> set[str]:
        living = {f"{cell.cell_id}#{cell.generation}" for cell in (await self._members()).cells()}
        with suppress(NotSent):
            living.add(await EffectsClient(self._process.peers).producer.once())
        return living

    async def _review(self, touched: set[str]) -> None:
        # Only a process that has died before the search has all its entries in the search's result.
        intents = dict(self._intents)
        living = await self._living() if intents else set()
        intents = {place: intent for place, intent in intents.items() if intent.process not in living}
        entries = await asyncio.to_thread(self._unended)
        if not (entries or intents):
            return
        living = await self._living()
        await self._durable()
        lost = {place: intent for place, intent in intents.items() if self._intents.get(place) is intent}
        for entry in entries:
            name, key = entry["producer"].partition("#")[0], entry["detail"].get("key")
            if entry["producer"] in living:
                self._acting.add(name)
            elif key in touched and self._table.place(entry["subject"], key) not in lost:
                self._wanted.set()
            elif name == EffectsClient.process or name.startswith("cell-"):
                self._left_open(entry, is_of_connector=name == EffectsClient.process)
        for place, intent in lost.items():
            self._left_unaudited(intent)
            self._intents.pop(place, None)
        await self._process.feed.flush()

    def _left_unaudited(self, intent: OpenIntent) -> None:
        """List an open intent of a dead process, unless its audit entry has had it listed."""
        table, agent, key = self._table, intent.agent, intent.key
        status, stored = table.effect(agent, key)
        # After an upgrade the record has another place, where a living process may have begun it anew.
        is_latest = self._intents.get(table.place(agent, key), intent) is intent
        if status != "begun" or not is_latest or table.doubt_of(agent, key):
            return
        fields: dict[str, Any] = {"run": run_of(agent), "asked": effect_table.opened(stored).request}
        fields |= {"work": intent.retried_by, "is_retried": bool(intent.retried_by)}
        if BUSINESS in key:
            claim = project_of(agent), business_parts(key)[0]
            fields["person"] = table.business.details(*claim, table.business.get(*claim)).person
        doubt = effect_table.new_doubt(
            repr(intent), agent, key, key.partition(":")[0], intent.at_s, ENDED, **fields
        )
        self._list(doubt, is_audited=False)

    def _unended(self) -> list[dict[str, Any]]:
        from aip.governance.audit.erasure import Disclosure

        home = self._process.site.home
        disclose = Disclosure.of(home).disclosed
        return [disclose(dict(entry)) for entry in unended_effects(about_effects(log_path(home.audit)))]

    def _left_open(self, entry: Mapping[str, Any], is_of_connector: bool) -> None:
        agent, detail = entry["subject"], entry["detail"]
        about = {name: detail.get(name, "") for name in ("effect", "key", "run")}
        status, result = self._table.effect(agent, about["key"])
        if (
            is_of_connector
            and status == "done"
            and effect_table.read(EffectGrant(status, result), is_of_connector=True).result == _KEPT
        ):
            return
        # An effect from a newer audit log is known to have happened. The outcome of a framework's tool is not in this ledger,
        # so the next attempt at its work lists it.
        if status == MADE or detail.get("is_tool"):
            return
        if status in ("done", "failed"):
            kind, more = f"effect.{status}", {"recovered": True}
            if status == "done" and not is_of_connector and effect_table.is_suspect(result):
                raised = effect_table.ENDINGS[effect_table.Outcome.RAISED]
                kind, more = raised.audited_as, more | raised.detail
            person = {"person": detail["person"]} if "person" in detail else {}
            self._process.feed.note(kind, agent, about | person | more)
            return
        if detail.get("is_transaction"):  # The next attempt reads its receipt.
            self._transactions.add(about["key"])
            return
        doubt = effect_table.new_doubt(
            entry["hash"],
            agent,
            at_s=entry["at"],
            why=f"{ENDED} during {work[0]}" if (work := detail.get("work")) else ENDED,
            person=detail.get("person", ""),
            says=detail.get("says", ""),
            approvers=tuple(detail.get("approvers", ())),
            gives={"type": detail["gives"]} if "gives" in detail else None,
            work=detail.get("retried_by") or (work[0] if work else ""),
            is_retried="retried_by" in detail,
            process=entry["producer"],
            request=bytes.fromhex(detail.get("request", "")),
            **about,
        )
        if (listed := self._table.doubt_of(agent, doubt.key)) is None or doubt.request not in (
            b"",
            listed.request,
        ):
            self._list(doubt, is_audited=False)


def _warn(doubt: Doubt) -> None:
    about = {"effect": doubt.effect, "agent": agent_name(doubt), "id": doubt.id}
    _log.warning(WARNING, about | {"command": how_to_resolve(doubt.id)})


def logged_records(
    table: CheckpointTable, effects: Iterable[tuple[str, str, bool]]
) -> Iterator[EffectRecord | NamesRecord]:
    """Yield the records that add a newer audit log's effects to a restored table. Apply each before taking the next."""
    awaits_names = (
        table.business.lacks_names
    )  # A single name would keep the migration from finding the others.
    for agent, key, is_done in effects:
        if record := table.decide_logged(agent, key, is_done):
            yield record
        if not awaits_names and (used := name_in(agent, key)):
            known = table.business.names_of(project_of(agent)).of_class(used.kind)
            if all(used.name != other.name for other in known):
                yield NamesRecord(project_of(agent), "restored", (used,))
