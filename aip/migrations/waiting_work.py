"""Decides, once, which work of an earlier release goes on by itself and which is held. It only reads, until `record_survey`.

A strict replay alone is not safe. Work that is not durable has no records to differ from, and some records replay cleanly with
wrong values. So the shape of the work decides:

    a message that has begun                                            is
    with a transcript that has a hazard (`transcripts.py`)              held
    in code of `aip/v1` that is not durable, or by a call of such code  held, since that has kept no log of its acts
    any other                                                           continued, and held if today's rules stop it

A dead letter that would be held is held when it is retried. `stored_code.py` has runs, services and schedules.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from aip.actors.records import declarations
from aip.actors.records.deployed_types import deployed_types
from aip.actors.records.run_spec import RunSpec
from aip.actors.records.unfinished import unfinished_runs

from ..base.ids import base_type, type_of
from ..base.system.private_file import write_private
from ..governance.audit import segments
from ..messaging import messages
from ..messaging.states import ENDED, Message, MessageProgress, State, unheld
from ..orchestration.parse.document import read
from ..orchestration.stored_runs.transcript_reader import LISTED_MAX, TranscriptReader
from ..runtime.guard.restore_record import UPGRADED, Upgrade
from ..runtime.journal.log import open_copy
from ..runtime.journal.state_journal import replay
from ..runtime.transcripts.step_log import Log
from ..runtime.transcripts.transcript import Transcript, decode_entry
from ..storage import stores
from ..storage.settings import DEFAULT_LIMITS, Home
from .attempts import origin_of
from .plans import version_of
from .stored_code import (
    RUN_WHY,
    former_plans,
    has_v1_code,
    hold_run,
    is_own_code,
    needs_survey,
    stated_version,
)
from .transcripts import acts_in, hazards, listed
from .versions import API_VERSION, V1

NO_LOG = f"is not durable, and {V1} has kept no log of its acts"
CURE_WITHOUT_LOG = "Finish it by hand and resolve it, or cancel it. A release starts it anew, and repeats each act without a key."
NO_ACTS = "none in its records, but `aip audit query --kind effect` may show some"
CURE = (
    "Release it once its code is rewritten (CHANGELOG.md), or finish it by hand and resolve it, or cancel it."
)


class Code(NamedTuple):
    """A capability as its release has run it."""

    version: str = API_VERSION
    is_own: bool = False
    is_recorded: bool = True  # Whether it is durable, is one effect, or cannot act through AIP.

    @property
    def has_no_log(self) -> bool:
        return self.version == V1 and self.is_own and not self.is_recorded


class Survey:
    def __init__(self, home: Home) -> None:
        self._home = home
        replay(
            open_copy(stores.ORCHESTRATOR.at(home), declarations.FORM),
            declared := declarations.Declarations(),
        )
        self._pools, self._types = declared.pools, deployed_types(stores.REGISTRY.at(home))
        self.runs = {run.run: run for run in unfinished_runs(home)}
        self.held: dict[str, str] = {}
        self.open: list[str] = []  # The held messages that have not ended.
        self.begun: set[str] = set()
        self.under_own_id: set[str] = set()
        begun = [pair for pair in _messages(home) if _has_begun(*pair)]
        self._logs = _unfinished_transcripts(home) if begun else {}
        self._effects = (
            _effects_of(home, {id for message, _ in begun for id in _ids(message)}) if begun else {}
        )
        for message, progress in begun:
            self._judge(message, progress)

    def _service(self, recipient: str) -> tuple[RunSpec | None, str]:
        """Return the service that forwards to this recipient, if one does, and the type of the agent that does the work."""
        kind = type_of(recipient)
        pool = self._pools.get(kind.partition("@")[2])
        config = pool.configs.get(kind, {}) if pool and pool.run else {}
        service = self.runs.get(config.get("run", ""))
        return service, service.types.get(config["agent"], kind) if service else kind

    def _code(self, recipient: str, capability: str) -> Code:
        service, kind = self._service(recipient)
        if (pool := self._pools.get(kind.partition("@")[2])) is None or kind not in self._types:
            return Code()
        manifest = self._types[kind].manifest
        version, is_own = stated_version(pool, manifest), is_own_code(pool)
        if service and not is_own and _version_of(service) == API_VERSION:
            version = API_VERSION  # Built-in agents followed a plan of that version.
        terms = manifest.get("capabilities", {}).get(capability or "ask", {})
        return Code(version, is_own, bool(terms.get("durable") or terms.get("effect")))

    def _judge(self, message: Message, progress: MessageProgress) -> None:
        ids, key = _ids(message), message.work or message.id
        logs = [log for id in ids for log in self._logs.get(id, ())]
        effects = [effect for id in ids for effect in self._effects.get(id, ())]
        code, reasons = (
            self._code(message.recipient, message.capability),
            [why for log in logs for why in hazards(log.entries)],
        )
        is_durable = any(log.work.capability == message.capability and not log.work.is_nested for log in logs)
        if not is_durable and not code.is_recorded:
            service = self._service(message.recipient)[0] or self.runs.get(message.run)
            actors = (self._code(agent, "") for agent, _, _ in effects)
            if (
                code.has_no_log
                or (service and has_v1_code(service))
                or any(actor.has_no_log for actor in actors)
            ):
                reasons.append(f"it {NO_LOG}")
        for step in (
            step for log in logs for step in Transcript(map(decode_entry, log.entries)).steps.values()
        ):
            is_open_call = (
                step.begun.kind == "call" and not step.is_replayed and step.begun.values is not None
            )
            if is_open_call and self._is_plain_v1(step.begun.target, step.begun.capability):
                reasons.append(f"{step.begun.name} {NO_LOG}")
        if reasons:
            acts = [act for log in logs for act in acts_in(log.entries)]
            acts = acts or [f"effect {name} of {base_type(agent)}" for agent, name, _ in effects]
            cure = CURE_WITHOUT_LOG if any(NO_LOG in reason for reason in reasons) else CURE
            why = f"{UPGRADED} {listed(reasons)}. Its acts so far: {listed(acts) or NO_ACTS}. {cure}"
            self.held |= dict.fromkeys(ids, why)
            self.open += [] if progress.state in ENDED else [message.id]
        if (
            reasons
            or code.version != API_VERSION
            or any(origin_of(log.entries[0]).version != API_VERSION for log in logs)
        ):
            self.begun |= ids
        if message.given_key and message.sender.startswith("client/"):
            keys = [log.work.idempotency_key for log in logs] + [
                effect[2].partition(":")[2] for effect in effects
            ]
            if any(used.startswith(key) for used in keys) or (not keys and code.version == V1):
                self.under_own_id.add(key)

    def _is_plain_v1(self, agent: str, capability: str) -> bool:
        """A framework's tool is a call too, but no capability of its agent."""
        record = self._types.get(self._service(agent)[1])
        is_declared = record is not None and capability in record.manifest.get("capabilities", {})
        return is_declared and self._code(agent, capability).has_no_log

    @property
    def held_runs(self) -> list[str]:
        return [id for id, run in self.runs.items() if has_v1_code(run) and not run.serves]


def _version_of(service: RunSpec) -> object:
    return version_of(read(service.plan_source, service.plan_file, DEFAULT_LIMITS))


def _ids(message: Message) -> set[str]:
    return {message.id, message.work or message.id}


def _messages(home: Home) -> Iterator[tuple[Message, MessageProgress]]:
    """Yield the messages that are open, or that a person may retry."""
    for folder in (*home.root.glob("state/broker/*"), *home.root.glob("state/partitions/*/*")):
        if folder.is_dir():
            replay(open_copy(folder, messages.FORM), stored := messages.Messages())
            yield from (pair for pair in stored.listed() if pair[1].state is not State.DONE)


def _has_begun(message: Message, held: MessageProgress) -> bool:
    progress = unheld(held)
    if message.keep_s or not message.line[0] or "@" not in message.recipient:
        return False
    has_waited = progress.since is not None or bool(progress.answers or progress.waits)
    was_tried = progress.failures or progress.stalls or progress.error is not None or message.work
    return bool(
        has_waited
        or was_tried
        or progress.state in (State.WORKING, State.ASKING, State.HELD, State.CANCELLED)
    )


def _unfinished_transcripts(home: Home) -> dict[str, list[Log]]:
    """Return the transcripts that have not succeeded, by the id of their message."""
    reader, logs = TranscriptReader(home.state), defaultdict(list)
    before: str | None = ""
    while before is not None:
        page = reader.transcripts(limit=LISTED_MAX, before=before)
        for row in page["transcripts"]:
            if row["state"] != "succeeded" and (log := reader.as_stored(row["id"])) and log.entries:
                logs[log.work.labels.get("message", "")].append(log)
        before = page["next"]
    return logs


def _effects_of(home: Home, works: set[str]) -> dict[str, list[tuple[str, str, str]]]:
    """Return the agent, the name and the key of each effect that the audit log has for these messages."""
    effects = defaultdict(list)
    for entry in segments.entries(home.audit) if segments.is_log(segments.log_path(home.audit)) else ():
        detail: dict[str, Any] = entry["detail"] if entry["kind"] == "effect.begun" else {}
        for work in works.intersection(detail.get("work", ())[:1]):
            effects[work].append((entry["subject"], str(detail.get("effect")), str(detail.get("key"))))
    return effects


def preview(home: Home) -> list[dict[str, str]]:
    """Return the id of all that the first start would hold, with the reason. After that start, only stored plans remain."""
    rows = {plan.id: plan.why for plan in former_plans(home, is_surveyed=False)}
    if needs_survey(home):
        survey = Survey(home)
        rows |= {id: survey.held[id] for id in survey.open} | dict.fromkeys(survey.held_runs, RUN_WHY)
    return [{"id": id, "why": why} for id, why in rows.items()]


def record_survey(home: Home) -> None:
    survey = Survey(home)
    for run in survey.held_runs:
        hold_run(home, run)
    if survey.begun or survey.under_own_id or survey.held_runs or any(former_plans(home, is_surveyed=False)):
        upgrade = Upgrade(time.time(), survey.held, frozenset(survey.begun), frozenset(survey.under_own_id))
        write_private(stores.UPGRADE.at(home), msgspec.json.encode(upgrade), replace=True)
