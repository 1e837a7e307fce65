"""Writes the files of a batch of seeds: one service, the workflows, and one module with all their agents."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from .generate import Account, Operation, Program, Routine, Workflow, parts_of

SLEEP_S = 2.1  # A sleep of more than two seconds ends the turn.
RULES = [
    {"capability": "charge", "when": "args.usd > 1000", "then": "deny"},
    {
        "capability": "tip",
        "total": {"of": "args.usd", "by": "args.jar"},
        "when": "total > 100",
        "then": "deny",
    },
]
HELPER = {"helper": {"use": "agents:Helper"}}  # An agent can spawn only a class that its plan uses.
TIPS = (40, 70, 60)
SHARED = """\
import asyncio
import uuid

from outside import Ledger
from pydantic import BaseModel

import aip
from aip.errors import ApprovalDenied, Denied

ledger = Ledger({ledger!r})


class Books(BaseModel):
    entries: list[tuple[str, int]] = []
    notes: list[tuple[str, str]] = []

    def book(self, ref: str, usd: int) -> int:
        self.entries.append((ref, usd))
        return len(self.entries)

    def note(self, ref: str, text: str) -> None:
        self.notes.append((ref, text))


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def charge(self, ref: str, source: str, usd: int, fault: str = "", memo: str = "") -> str:
        return await ledger.move(ref, source, "shop", usd, fault)


class Bank(Till):
    @aip.capability(effect=True)
    async def tip(self, ref: str, source: str, usd: int, jar: str) -> str:
        return await ledger.move(ref, source, "shop", usd)

    @aip.capability
    async def settle(self, ref: str, usd: int, fault: str, across_runs: bool, ctx: aip.Context) -> str:
        key = ctx.key(ref, across_runs=True) if across_runs else f"invoice-{{ref}}"
        return await ctx.effect(f"pay-{{ref}}", ledger.move, ref, "treasury", "shop", usd, fault, key=key)


class Helper(Till):
    State = Books

    @aip.capability(durable=True)
    async def count(self, ref: str, ctx: aip.Context) -> int:
        return await ctx.update(Books.book, ref, 0)


class Account(Till):
    State = Books

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def approved(self, ref: str, source: str, usd: int, fault: str = "", memo: str = "") -> str:
        return await ledger.move(ref, source, "shop", usd, fault)

    @aip.capability
    async def books(self, ctx: aip.Context) -> Books:
        return await ctx.state()
"""


def files_of(programs: Sequence[Program], service: str, ledger: Path | str) -> dict[str, str]:
    """Return the text of each file by its name. `outside.py` belongs beside them."""
    agents: dict[str, Any] = dict(HELPER)
    source, files = [SHARED.format(ledger=str(ledger))], {}
    for program in programs:
        seed, parts = program.seed, [part for job in program.jobs for part in parts_of(job.work)]
        bank = {"use": f"agents:Bank{seed}", "replicas": program.replicas}
        agents[program.bank] = bank
        source.append(f"class Bank{seed}(Bank):\n    pass\n")
        routines = [part for part in parts if isinstance(part, Routine)]
        workflows = [part for part in parts if isinstance(part, Workflow)]
        owners = [*program.accounts, *(workflow.clerk for workflow in workflows)]
        classes = {
            # The type of the class `Account7` has the same name as the agent `account7`.
            agent: f"Account{seed}" if agent == f"account{seed}" else f"Account{seed}x{number}"
            for number, agent in enumerate(dict.fromkeys(owner.agent for owner in owners))
        }
        for agent, name in classes.items():
            writer = _Writer(program.bank, service)
            methods = [writer.method(routine) for routine in routines if routine.owner.agent == agent]
            source.append(f"class {name}(Account):\n" + ("\n".join(methods) or "    pass\n"))
        agents |= {account.agent: {"use": f"agents:{classes[account.agent]}"} for account in program.accounts}
        for workflow in workflows:
            used = {**HELPER, program.bank: bank, "clerk": {"use": f"agents:{classes[workflow.clerk.agent]}"}}
            is_top = any(job.work is workflow for job in program.jobs)
            files[f"{workflow.name}.yaml"] = _workflow(workflow, used, program.bank, is_top)
    plan = _plan(service, rules=RULES, limits={"budget": {"credits": 10**12}}, agents=agents)
    plans = {name: "apiVersion: aip/v3\n" + text for name, text in {"plan.yaml": plan, **files}.items()}
    return plans | {"agents.py": "\n\n".join(source)}


def _plan(name: str, **keys: Any) -> str:
    lines = ["kind: Plan", f"metadata: {{name: {name}}}", "untrusted: allow"]
    for key, value in keys.items():
        if isinstance(value, dict):
            lines += [f"{key}:", *(f"  {inner}: {json.dumps(part)}" for inner, part in value.items())]
        else:
            lines += [f"{key}:", *(f"  - {json.dumps(part)}" for part in value)] if value else [f"{key}: []"]
    return "\n".join(lines) + "\n"


def _workflow(workflow: Workflow, agents: dict[str, Any], bank: str, is_top: bool) -> str:
    """Only the top plan has rules. The output `books` has the clerk's state, and `children` has the outputs of child plans."""
    retry = {"attempts": workflow.attempts, "backoff": {"initial": "50ms"}, "on": ["any"]}
    tasks: dict[str, Any] = {}
    children = []
    for number, task in enumerate(workflow.tasks):
        body: dict[str, Any]
        if isinstance(task, Workflow):
            budget = {"credits": 10**6 if is_top else 10**4}
            body = {"plan": f"./{task.name}.yaml", "with": {"run": "${{ inputs.run }}"}, "budget": budget}
            children.append(f"${{{{ tasks.t{number}.output }}}}")
        elif isinstance(task, Routine):
            body = {"agent": "clerk", "capability": task.name, "with": {"run": "${{ inputs.run }}"}}
        else:
            given = {
                "ref": task.ref,
                "usd": task.usd,
                "fault": task.fault,
                "across_runs": "across" in task.how,
            }
            body = {"for_each": [1, 2, 3], "agent": bank, "capability": "settle", "with": given}
        tasks[f"t{number}"] = {"needs": list(tasks)[-1:], **body, "retry": retry}
    tasks["books"] = {"needs": list(tasks)[-1:], "agent": "clerk", "capability": "books"}
    return _plan(
        workflow.name,
        inputs={"run": {"type": "integer"}},
        rules=RULES if is_top else [],
        **({"limits": {"budget": {"credits": 10**8}}} if is_top else {}),
        agents=agents,
        tasks=tasks,
        outputs={"holder": workflow.clerk.holder, "books": "${{ tasks.books.output }}", "children": children},
    )


class _Writer:
    def __init__(self, bank: str, service: str) -> None:
        self._bank, self._service = bank, service

    def method(self, routine: Routine) -> str:
        lines = [line for operation in routine.operations for line in self._lines(operation, routine.owner)]
        return (
            f"    @aip.capability{'(durable=True)' if routine.is_durable else ''}\n"
            f"    async def {routine.name}(self, ctx: aip.Context, run: int = 0) -> str:\n"
            + "".join(f"        {line}\n" for line in [*lines, f"return {routine.name!r}"])
        )

    def _address(self, operation: Operation) -> str:
        assert operation.callee is not None
        short = operation.callee.owner.holder
        return {"short": repr(short), "full": repr(f"{self._service}.{short}"), "own": "ctx.agent"}[
            operation.spelling
        ]

    def _lines(self, op: Operation, owner: Account) -> Iterator[str]:
        ref, usd, holder, bank = op.ref, op.usd, owner.holder, repr(self._bank)
        given = {"ref": ref, "source": holder, "usd": usd, **({"fault": op.fault} if op.fault else {})}
        debit = f"await ctx.update(Books.book, {ref!r}, {-usd})"
        match op.kind:
            case "pay" | "transfer":
                payment = [self._payment(op, holder, given)] * op.times
                yield from [debit, *payment] if op.books_first else [*payment, debit]
                yield from [self._delivery(op)] if op.callee else []
            case "credit":
                yield f"await ctx.update(Books.book, {ref!r}, {usd})"
            case "ask":
                yield f"await ctx.update(Books.note, {ref!r}, await ctx.question({ref!r}))"
            case "stumble":
                yield f"ledger.stumble({ref!r})"
            case "sleep":
                yield f"await ctx.sleep({SLEEP_S})"
            case "spend":
                yield f"await ctx.spend(credits={usd})"
            case "spawn":
                yield "helper = await ctx.spawn(Helper)"
                yield f"await ctx.call(helper, 'count', {{'ref': '{ref}.1'}})"
                yield f"await ctx.update(Books.note, '{ref}.1', await ctx.question('{ref}.1'))"
                yield f"count = await ctx.call(helper, 'count', {{'ref': '{ref}.2'}})"
                yield f"await ctx.update(Books.note, '{ref}.2', str(count))"
            case "denied":
                call = f"ctx.call_own('approved', {given | {'memo': 'deny'}})"
                yield from _refusable(call, ref, usd, "ApprovalDenied")
            case "forbidden":
                yield from ["helper = await ctx.spawn(Helper)"] if op.how == "spawned" else []
                yield from _refusable(
                    f"ctx.call({bank if op.how == 'bank' else 'helper'}, 'charge', {given})", ref, usd
                )
            case "tips":
                for number, tip in enumerate(TIPS):
                    part = given | {"ref": f"{ref}.{number}", "usd": tip, "jar": ref}
                    yield from _refusable(f"ctx.call({bank}, 'tip', {part})", f"{ref}.{number}", tip)
            case "tip":
                call = f"ctx.call({bank}, 'tip', {{**{given}, 'jar': f'{op.how} {{run}}'}})"
                yield from _refusable(call, ref, usd)
            case "invoice":
                key = f"ctx.key({ref!r}, across_runs=True)" if "across" in op.how else repr(f"invoice-{ref}")
                yield f"await ctx.call({bank}, 'charge', {given | {'source': 'treasury'}}, idempotency_key={key})"
            case "careless":
                fresh = f"{{**{given | {'source': 'treasury'}}, 'memo': uuid.uuid4().hex}}"
                yield f"await ctx.{'call_own(' if op.how == 'own' else f'call({bank}, '}'charge', {fresh})"
            case "hold":
                yield f"await ctx.effect('pay-{ref}', ledger.move, {ref!r}, {holder!r}, 'escrow', {usd})"
                yield debit
                yield "try:"
                yield f"    await ctx.wait_for_event('confirmed:{ref}')"
                yield "finally:"
                yield f"    await ctx.effect('pay-{ref}.1', ledger.move, '{ref}.1', 'escrow', {holder!r}, {usd})"
                yield f"    await ctx.update(Books.book, '{ref}.1', {usd})"
            case "await" | "race":
                assert op.callee is not None
                call = f"ctx.call({self._address(op)}, {op.callee.name!r})"
                if op.kind == "await":
                    yield f"await {call}"
                    return
                yield f"late = ctx.wait_for_event('late:{ref.rpartition('.')[0]}')"
                yield f"tasks = [asyncio.create_task({call}), asyncio.create_task(late)]"
                yield "await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)"
                yield "if tasks[0].done():"
                yield "    tasks[0].result()"
                yield "tasks[0].cancel()"
                yield "await asyncio.gather(*tasks, return_exceptions=True)"

    def _payment(self, op: Operation, holder: str, given: dict[str, Any]) -> str:
        ref, is_keyed = op.ref, op.how.startswith("keyed")
        if op.callee or op.how.endswith("effect"):
            target = op.callee.owner.holder if op.callee else "shop"
            more = (f", {op.fault!r}" if op.fault else "") + (f", key=ctx.key({ref!r})" if is_keyed else "")
            return (
                f"await ctx.effect('pay-{ref}', ledger.move, {ref!r}, {holder!r}, {target!r}, {op.usd}{more})"
            )
        if op.how.endswith("bank"):
            key = f", idempotency_key=ctx.key({ref!r})" if is_keyed else ""
            return f"await ctx.call({self._bank!r}, 'charge', {given}{key})"
        return f"await ctx.call_own({'charge' if op.how == 'own' else 'approved'!r}, {given})"

    def _delivery(self, op: Operation) -> str:
        assert op.callee is not None
        if op.how == "call":
            return f"await ctx.call({self._address(op)}, {op.callee.name!r})"
        if op.how == "topic":
            return f"await ctx.send('topic/{op.callee.name}', {{'run': 0}})"
        after = ", after=0.2" if op.how == "timer" else ""
        return f"await ctx.send({self._address(op)}, {{}}, {op.callee.name!r}{after})"


def _refusable(call: str, ref: str, usd: int, refusal: str = "Denied") -> Iterator[str]:
    yield "try:"
    yield f"    await {call}"
    yield f"except {refusal}:"
    yield f"    await ctx.update(Books.note, {ref!r}, 'denied')"
    yield "else:"
    yield f"    await ctx.update(Books.book, {ref!r}, {-usd})"
