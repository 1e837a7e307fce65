"""Builds the run spec for a plan's rehearsal, and reads the cases of a rehearsal.

A rehearsal replays recorded turns with new code; each turn is one case. As a control, it also replays a sample of the turns
with the old code.

Each code version gets its own pools, whose cells cannot cause side effects (`actors/cell/rehearsal`). The rehearsal's run has
one task per pool, and that task iterates over transcript ids. Each outcome is stored as a new transcript, which belongs to the
same person and message as the original turn.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from aip.actors.guard.rule_conditions import check_conditions
from aip.actors.records.pool import REHEARSER, REHEARSER_TYPE
from aip.actors.records.run_spec import PoolUse, Rehearsal, RunSpec, plan_name, read_spec

from ...base.formats.amounts import PER_DAY, PER_MONTH, unit_name
from ...base.ids import SERVED_BY, base_type, is_well_known, plain_type
from ...compute.bundle import digest_of, files_of
from ...documents.encrypted import read_documents
from ...errors import NotFound, PlanInvalid, UsageError
from ...governance.policy import rollout
from ...governance.policy.bundle import RULES_FILES
from ...governance.policy.plan_rules import BookWithPlan, decode_rules
from ...governance.policy.rules import RULES, UNTRUSTED_TEXT, RuleBook, config_of, restricts
from ...governance.projects import DEFAULT, Demand
from ...migrations.plans import stored_document, stored_plan
from ...migrations.versions import API_VERSION
from ...orchestration.parse import agents, parse
from ...orchestration.plan import Plan
from ...orchestration.rehearsals.recorded_turn import Course, RecordedTurn, TurnCall
from ...orchestration.rehearsals.turn_changes import differences
from ...orchestration.stored_runs.transcript_reader import LISTED_MAX, Viewer
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...results.rehearsals import RehearsalCase, RehearsalSide, RehearsedCall
from ...runtime.transcripts import lifetime
from ...runtime.transcripts.index import agent_name
from ...runtime.transcripts.transcript import work_id
from ...storage.settings import Home

CASES_MAX = 10_000
# The number of turns rehearsed concurrently. After a crash or a budget pause, the interrupted turns repeat their model calls.
AT_ONCE = 16
GONE = "its transcript is gone"
_SIDES = "rehearsed", "control"
MEMORY_WRITES = ("remember", "remember_facts", "consolidate", "relate", "forget", "erase")


class Options(msgspec.Struct, frozen=True):
    """The arguments of `PlatformAPI.rehearse`."""

    since_s: Annotated[float, msgspec.Meta(gt=0)]
    budget: dict[str, int | float] | None
    agent: str
    rating: str
    limit: Annotated[int, msgspec.Meta(ge=1, le=CASES_MAX)]
    noise: Annotated[int, msgspec.Meta(ge=0, le=CASES_MAX)]
    rules_only: bool
    allow_side_effects: bool = False


def rehearsal_of(
    home: Home, spec: RunSpec, given: dict[str, Any], viewer: Viewer | None = None, counts: bool = False
) -> RunSpec:
    """Return the spec of a run that replays recorded turns with the code of `spec`. `given` holds the fields of `Options`.

    `viewer` is the person who requests the rehearsal. By default, only turns that this person may read are replayed. `counts`
    means that the person may see statistics about the other turns, so those are replayed too.

    Raises `NotFound` if no turn matches, and `UsageError` or `BundleRejected` for invalid options or rules.
    """
    try:
        options = msgspec.convert(given, Options)
    except msgspec.ValidationError as error:
        raise UsageError(f"invalid option of a rehearsal: {error}") from None
    tried = stored_plan(spec.plan_source, spec.plan_file)
    config, in_force = _policies(home, spec, tried)
    if tried.labels.get(lifetime.LABEL) == lifetime.OFF:
        raise UsageError(
            f"{spec.plan_file} has `transcripts: off`, but a rehearsal stores its outcomes as transcripts",
            hint="set a short retention instead, such as `transcripts: 1h`",
        )
    matches = list(islice(_turns(home, spec, options, viewer), options.limit))
    turns = [turn[:3] for turn in matches if turn[3] or counts]
    if not turns:
        raise NotFound(
            f"no recorded turn of {spec.plan} fits" + (" that this key may read" if matches else ""),
            hint=_grant_hint(spec.project, spec.plan) if matches else "see `aip transcript list`",
        )
    before = read_spec(home, max(run for _, _, run in turns))
    has_new_rules = config != in_force or spec.rules != before.rules
    rules_only = options.rules_only or (
        has_new_rules and _without_rules(home, spec) == _without_rules(home, before)
    )
    # Ids are hashes, so sorting them gives a random sample.
    sample = [] if rules_only else sorted(turns)[: options.noise]
    versions, pools, types, items = {}, dict[str, PoolUse](), dict[str, str](), dict[str, list[str]]()
    for side, version, chosen in (("control", before, sample), ("rehearsed", spec, turns)):
        if not chosen:
            continue
        version = versions[side] = _confined(version, spec.run, side)
        for use in version.pools:
            pool, manifests = (
                use.spec,
                {} if use.spec.rehearses else use.manifests,
            )  # Register no manifests for a rehearsal pool, so that no caller can look up its agent types.
            types |= {name: kind for name, kind in version.types.items() if kind in manifests}
            if pool.rehearses and (
                ids := [id for id, name, _ in chosen if version.types.get(name) in pool.types]
            ):
                task = f"{side}_{len(items)}" if side in items else side
                types[task], items[task] = REHEARSER_TYPE + pool.pool, ids
                pool = replace(pool, types={**pool.types, types[task]: REHEARSER})
                manifests = {types[task]: {"type": base_type(REHEARSER_TYPE), "doc": "", "capabilities": {}}}
            known = pools.get(pool.pool, PoolUse(pool, {}))
            pools[pool.pool] = PoolUse(known.spec.joined(pool), known.manifests | manifests)
    if "rehearsed" not in items:
        raise NotFound(
            f"nothing can be rehearsed: {spec.plan_file} lacks the agents that handled the selected turns, such as {turns[0][1]}"
        )
    source = _plan(spec.plan, list(items), _budget(tried, options.budget or {}))
    try:
        plan = parse(source, "rehearsal.yaml")
    except PlanInvalid as error:
        raise UsageError(
            error.details["problems"][0]["message"], hint="give a budget such as usd=3"
        ) from None
    if "usd_micro" in plan.limits.budget and not rules_only:
        _refuse_unpriced(pools.values())
    digests = {"code": spec.bundle, "plan": hashlib.sha256(spec.plan_source).hexdigest()}
    view: dict[str, Any] = {**digests, "rules_only": rules_only, "has_new_rules": has_new_rules}
    view["keeps_policy"] = config == in_force
    view["untried"] = _untried(home, spec, before, config, in_force, (id for id, _, _ in turns))
    view["untried"] += [] if options.allow_side_effects else _changed_programs(tried, before)
    view["allows_side_effects"], unread = (
        options.allow_side_effects,
        [turn[0] for turn in matches if not (turn[3] or counts)],
    )
    return RunSpec(
        spec.run, source, "rehearsal.yaml", msgspec.msgpack.encode(items), types, list(pools.values()),
        spec.submitted_by, spec.submitted_at, project=spec.project, plan=plan.name, submitter=spec.submitter,
        demand=Demand(len(types) + 1, usd_micro=plan.limits.budget.get("usd_micro")),
        rehearsal=Rehearsal(
            [turn[0] for turn in matches], versions, config, has_new_rules, rules_only, view, options.allow_side_effects, unread,
            keeps_policy=config == in_force,
        ),
    )  # fmt: skip


def _grant_hint(project: str, plan: str) -> str:
    return f"the owner lets a deploy key rehearse all turns with `aip project grant {project or DEFAULT} rehearse:{plan}`"


def _budget(plan: Plan, given: dict[str, int | float]) -> dict[str, int | float]:
    """Return a rehearsal's budget, as a map from unit (such as `usd`) to limit.

    `given` holds the limits that the user asked for, and these take precedence. Every other unit gets the lowest of the plan's
    overall, daily and monthly limits.
    """
    limits: dict[str, int | float] = {}
    for name, amount in plan.limits.budget.items():
        period, _, unit = name.rpartition(".")
        if period in ("", PER_DAY, PER_MONTH) and unit_name(unit) not in map(unit_name, given):
            limits[unit] = min(amount, limits.get(unit, amount))
    return limits | given


def _changed_programs(plan: Plan, before: RunSpec) -> list[str]:
    """List the tool servers' `command` and `allow` settings that differ between `plan` and the earlier run `before`.

    A rehearsal does not ask a tool server for its tools, but uses the recorded list. Such a change may make that list outdated.
    """
    old = agents.programs_of(stored_plan(before.plan_source, before.plan_file).agents.values())
    return [
        f"the {key} of {name}"
        for name, server in agents.programs_of(plan.agents.values()).items()
        for key in ("command", "allow")
        if name in old and server.config.get(key) != old[name].config.get(key)
    ]


def _refuse_unpriced(pools: Iterable[PoolUse]) -> None:
    for pool in (use.spec for use in pools):
        for kind, config in pool.configs.items():
            if pool.types[kind] in agents.MODEL_AGENTS and not config.get("prices"):
                raise UsageError(
                    f"the model {config.get('model')} has no prices, but the budget limits money",
                    hint="limit tokens instead: --budget tokens=1000000",
                )


def _policies(home: Home, spec: RunSpec, plan: Plan) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the policy configuration for rehearsing `spec`, and the platform's currently active policy configuration."""
    active = rollout.active_bundle(home)
    config = in_force = config_of(active.data) if active else {}
    files = (home.code / spec.bundle / name for name in RULES_FILES if name != _rules_file(plan))
    if file := next(filter(Path.is_file, files), None):
        check_conditions(bundle := rollout.read(file))
        rollout.refuse_unnamed_base(home, file, bundle)
        config = config_of(bundle.data)
    return dict(config), dict(in_force)


def _rules_file(plan: Plan) -> str:
    return os.path.normpath(plan.rules.file) if plan.rules and plan.rules.file else ""


def _book(config: dict[str, Any], version: RunSpec) -> RuleBook:
    return BookWithPlan(RuleBook({"aip": {"config": config}}), decode_rules(version.rules or b""), lifts=True)


def _untried(
    home: Home,
    spec: RunSpec,
    before: RunSpec,
    config: dict[str, Any],
    in_force: dict[str, Any],
    turns: Iterator[str],
) -> list[str]:
    """List the policy changes that replaying `turns` (transcript ids) would not test.

    `in_force` is the active policy configuration, and `config` is the new one. A changed rule is untested if it matches no call
    in those turns. A changed setting always counts as untested.
    """
    new, old = (
        {(repr(replace(rule, name="", file="", line=0)), rule.capability) for rule in book.rules}
        for book in (_book(config, spec), _book(in_force, before))
    )
    left, reader = {pattern for _, patterns in new ^ old for pattern in patterns}, transcript_reader(home)
    while left and (id := next(turns, "")):
        if log := reader.log(id):
            calls = {(call.agent, call.capability) for call in RecordedTurn(log).calls.values() if call.agent}
            for agent, capability in (*calls, (agent_name(log.work.agent), log.work.capability)):
                names = agent, f"{spec.plan}.{agent}", plain_type(spec.types.get(agent, agent))
                left = {pattern for pattern in left if not restricts([pattern], names, capability)}
    others = {key for key in config | in_force if config.get(key) != in_force.get(key)} - {
        RULES,
        UNTRUSTED_TEXT,
    }
    return [
        *(f"the rule on {pattern}" for pattern in sorted(left)),
        *(f"the setting {key}" for key in sorted(others)),
    ]


def _without_rules(home: Home, spec: RunSpec) -> object:
    folder = home.code / spec.bundle
    if not spec.bundle or not folder.is_dir():
        return None
    left_out = {
        *RULES_FILES,
        _rules_file(stored_plan(spec.plan_source, spec.plan_file)),
        Path(spec.plan_file).name,
    }
    files = [file for file in files_of(folder) if str(file) not in left_out]
    plan = stored_document(spec.plan_source, spec.plan_file) | {"rules": None}
    documents = read_documents(folder)
    return plan, digest_of(folder, sorted({*files, *map(Path, documents)}), documents)


def _turns(
    home: Home, spec: RunSpec, options: Options, viewer: Viewer | None
) -> Iterator[tuple[str, str, str, bool]]:
    """Yield the plan's finished turns, latest first, as (transcript id, agent name, run id, whether `viewer` may read it)."""

    @cache
    def is_of_plan(run: str) -> bool:
        try:
            other = read_spec(home, run)
        except NotFound:
            return False
        return (other.project, plan_name(other)) == (spec.project, spec.plan)

    reader, earliest_s = transcript_reader(home), time.time() - options.since_s
    agent = options.agent.removeprefix(f"{spec.plan}.")
    before: str | None = ""
    while before is not None:
        page = reader.transcripts(agent=agent, rating=options.rating, limit=LISTED_MAX, before=before)
        rows = [row for row in page["transcripts"] if row["updated_at_s"] >= earliest_s]
        for row in rows:
            is_turn = row["capability"] in ("ask", "ask_stream") and row["steps_total"]
            if is_turn and row["state"] in ("succeeded", "failed") and is_of_plan(row["run"]):
                is_read = viewer is None or bool((log := reader.log(row["id"])) and viewer.reads(log.work))
                yield row["id"], row["agent"], row["run"], is_read
        before = page["next"] if rows or not page["transcripts"] else None


def _confined(spec: RunSpec, run: str, side: str) -> RunSpec:
    """Return `spec` with its agents moved to pools that block side effects.

    `side` is "control" for the old code or "rehearsed" for the new code, and each side gets its own pools. Built-in agents for
    models, tool servers, memory, knowledge and skills are not moved.
    """
    shared, moved, pools = {*agents.MODEL_AGENTS, *agents.OUTSIDE, *SERVED_BY.values()}, dict[str, str](), []
    for use in spec.pools:
        old = use.spec
        pool = old.pool[:-12] + hashlib.sha256(f"{run} {side} {old.pool}".encode()).hexdigest()[:12]
        kinds = {
            kind: f"{base_type(kind)}@{pool}"
            for kind, entry in old.types.items()
            if entry not in shared and not is_well_known(kind)
        }
        moved |= kinds
        if staying := {kind: manifest for kind, manifest in use.manifests.items() if kind not in kinds}:
            pools.append(PoolUse(old.without(kinds.keys()), staying))
        if kinds:
            parts: Any = old.types, old.configs, old.names, use.manifests
            types, configs, names, manifests = (
                {kinds[kind]: part[kind] for kind in kinds if kind in part} for part in parts
            )
            new = replace(old, pool=pool, types=types, configs=configs, names=names, rehearses=(run, side))
            pools.append(
                PoolUse(replace(new, at_control=True, node="", together="", cpu=0.0, density=0), manifests)
            )
    types = {name: moved.get(kind, kind) for name, kind in spec.types.items()}
    return replace(spec, run=run, types=types, pools=pools, plans={}, schedules=[])


def _plan(name: str, tasks: list[str], budget: dict[str, Any]) -> bytes:
    common = {"capability": "rehearse", "with": {"transcript": "${{ item }}"}, "allow_failures": "100%"}
    plan = {
        "apiVersion": API_VERSION,
        "kind": "Plan",
        # The rehearsed versions have their own settings, to which this plan must add no restriction.
        "untrusted": "allow",
        "ungoverned": "allow",
        "metadata": {"name": f"{name[:50]}-rehearsal"},
        "inputs": {task: {"type": "array"} for task in tasks},
        "limits": {"concurrency": AT_ONCE, **({"budget": budget} if budget else {})},
        "agents": {task: {"use": REHEARSER} for task in tasks},
        "tasks": {task: {"agent": task, "for_each": f"${{{{ inputs.{task} }}}}", **common} for task in tasks},
    }
    return json.dumps(plan, indent=2).encode()


def cases_of(
    home: Home, run: str, viewer: Viewer | None = None, counts: Callable[[str], bool] = lambda _: False
) -> Iterator[RehearsalCase]:
    """Yield a case for each turn that a rehearsal replays, with the outcomes so far. This works without a running platform.

    `viewer` is the person who asks, and may lack permission to read some turns. `counts(plan_name)` returns whether that person
    may still see statistics about those turns.
    """
    if (rehearsal := (spec := read_spec(home, run)).rehearsal) is None:
        raise UsageError(f"{run} is not a rehearsal", hint="start one: aip rehearse FOLDER")
    reader, book = transcript_reader(home), _book(rehearsal.config, rehearsal.versions["rehearsed"])
    manifests = [version.manifests() for version in rehearsal.versions.values()]

    def shown(call: TurnCall) -> RehearsedCall:
        entries = [
            agents_of.get(call.agent, {}).get("capabilities", {}).get(call.capability)
            for agents_of in manifests
        ]
        writes = not any(entries) or any(
            entry and (entry.get("effect") or entry.get("approval")) for entry in entries
        )
        writes = call.capability in MEMORY_WRITES if call.kind == "memory" else writes or call.kind != "call"
        return {
            "capability": f"{call.agent}.{call.capability}"
            if call.agent.startswith("tools.")
            else call.capability,
            "arguments": call.arguments,
            "writes": book.concern((call.agent,), call.capability, False, writes).writes_for_plan,
            "verdict": call.verdict.name,
            "rule": call.verdict.rule,
            "is_on_record": call.is_on_record,
            "is_approximate": call.is_approximate,
        }

    def side(course: Course) -> RehearsalSide:
        # An agent with `memory.recall` saves each answer through a call to its memory. Omit these calls from the comparison,
        # which already covers the answer.
        calls = [
            shown(call) for call in course.calls if call.kind != "memory" or "session" not in call.arguments
        ]
        return {
            "answer": course.answer,
            "error": course.error,
            "usage": course.usage,
            "calls": calls,
            "blocked": course.blocked,
        }

    def outcome(id: str, name: str, is_read: bool) -> tuple[RehearsalSide | None, str]:
        log = reader.log(work_id(run, name, id))
        if not log or not log.entries or (ended := RecordedTurn(log).transcript.outcome) is None:
            return None, "the run has not reached it"
        if ended.error is not None:
            return None, ended.error.message if is_read else ended.error.code
        return side(msgspec.msgpack.decode(ended.result or b"", type=Course)), ""

    plan, unread = rehearsal.versions["rehearsed"].plan, set(rehearsal.unread)
    for id in rehearsal.cases:
        case = RehearsalCase(
            transcript=id, agent="", prompt="", rating="", skipped=GONE, recorded=side(Course()), rehearsed=None, control=None,
            facts=[],
        )  # fmt: skip
        if log := reader.log(id):
            is_read = viewer is None or viewer.reads(log.work)
            if id in unread or not (is_read or counts(plan)):
                yield case | {"skipped": f"it is of another person; {_grant_hint(spec.project, plan)}"}
                continue
            turn, agent = RecordedTurn(log), agent_name(log.work.agent)
            case["agent"], case["prompt"] = agent, str(turn.arguments.get("prompt", ""))
            case["recorded"], case["rating"] = side(turn.course()), reader.rating_of(log.work)[0]
            (case["rehearsed"], why), (case["control"], _) = (outcome(id, name, is_read) for name in _SIDES)
            case["skipped"] = why if agent in manifests[-1] else f"the plan has no agent {agent}"
            case["facts"] = sorted(turn.facts)
            case = case if is_read else _without_content(case)
        yield case


def _without_content(case: RehearsalCase) -> RehearsalCase:
    def bare(side: RehearsalSide) -> RehearsalSide:
        return {
            "answer": None,
            "error": None,
            "usage": side["usage"],
            "calls": [],
            "blocked": side["blocked"],
        }

    rehearsed, control = case["rehearsed"], case["control"]
    by_side = {
        name: [list(difference) for difference in differences(case["recorded"], side, case["facts"])]
        if side
        else []
        for name, side in zip(_SIDES, (rehearsed, control), strict=True)
    }
    return RehearsalCase(
        transcript=case["transcript"], agent=case["agent"], prompt="", rating="", skipped=case["skipped"], facts=[],
        recorded=bare(case["recorded"]), rehearsed=rehearsed and bare(rehearsed), control=control and bare(control),
        differences=by_side,
    )  # fmt: skip
