"""A batch of seeds as one application: its plans, the code of each release, and the jobs that its agents get."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from .case_accounts import ref_of
from .cases import CASE_KINDS, Case, Revision, case_of
from .generate import NEVER, PIECE_KINDS, SERVICE, Life, Piece, life_of, pieces_of

# On Ray, time passes for real, so no work sleeps longer and no downtime lasts longer.
REAL_WAIT_S_MAX = 70
# A wait ends at most so long after the downtimes that lie ahead of it.
LAST_WAIT_S = 3
AGENTS = "lives_shop.lives.agents"
CASE_AGENTS = "lives_shop.lives.case_agents"


@dataclass(frozen=True)
class Application:
    """The code and the plans of one batch of seeds, on one host.

    `only` names kinds of events, edits or work. Of each of these three that it names any, the batch has no others.
    """

    host: str
    folder: Path
    first: int
    seeds: int
    life_seed: int
    only: Sequence[str] = ()

    @cached_property
    def life(self) -> Life:
        return life_of(self.life_seed, self.only)

    @cached_property
    def pieces(self) -> dict[str, Piece]:
        seeds = range(self.first, self.first + self.seeds)
        return {piece.id: piece for seed in seeds for piece in pieces_of(seed) if self._has(piece.kind)}

    @cached_property
    def cases(self) -> dict[str, Case]:
        cases = (case_of(seed, self.only) for seed in range(self.first, self.first + self.seeds))
        return {case.id: case for case in cases if self._has(case.kind)}

    def _has(self, kind: str) -> bool:
        return kind in self.only or set(self.only).isdisjoint(PIECE_KINDS | CASE_KINDS)

    def revisions_in(self, phase: int) -> dict[str, Revision]:
        return {id: case.revision_in(self.life, phase) for id, case in self.cases.items()}

    @property
    def plan(self) -> Path:
        return self.folder / "code/plan.yaml"

    @property
    def moves_clock(self) -> bool:
        """Whether a downtime moves the clock. The clocks of Ray's processes cannot be moved."""
        return self.host != "ray"

    def wait_s(self, piece: Piece, phase: int) -> int:
        """Return the length of a piece's wait if it begins in a phase. The rest of the life should outlast it."""
        longest_s = LAST_WAIT_S + sum(event.down_s for event in self.life.events[phase:])
        return min(piece.wait_s, longest_s, longest_s if self.moves_clock else REAL_WAIT_S_MAX)

    def job(self, piece: Piece, n: int = 0) -> dict[str, Any]:
        """Return what an agent is told about the occurrence `n` of a piece. Only the last request has the cut."""
        fields = {name: value for name, value in asdict(piece).items() if name not in ("moments", "seed")}
        fields["heals"] = piece.seed % 3 == 0
        is_last = piece.kind not in ("topic", "address") or n == len(piece.moments) - 1
        return fields | {
            "n": n,
            "ledger": str(self.folder / "ledger"),
            "cut": piece.cut if is_last else "",
            "phase": self.life.phases_of(piece)[-1],
            "waits_s": [self.wait_s(piece, phase) for phase in range(len(self.life.events) + 1)],
            "is_opened": piece.kind in ("timer", "repeating timer", "topic", "address"),
        }

    def rules_of(self, piece: Piece) -> dict[str, str]:
        """Return the `overlap` and `catch_up` that a piece states."""
        rules = {"overlap": piece.overlap, "catch_up": piece.catch_up}
        return {name: value for name, value in rules.items() if value}

    def write(self, version: int, revisions: Mapping[str, Revision]) -> None:
        """Write the files of a release. Equal versions have equal files, so a rollback restores earlier code."""
        package, here = self.plan.with_name("lives_shop"), Path(__file__).parent
        (package / "lives").mkdir(parents=True, exist_ok=True)
        for folder in (package, package / "lives"):
            (folder / "__init__.py").touch()
        shutil.copy(here.with_name("outside.py"), package)
        # Python's cache of compiled modules tells versions of one second apart only by their sizes.
        changes = "".join(f"RELEASE = {number}\n" for number in range(1, version + 1))
        (package / "lives/agents.py").write_text(f"{(here / 'agents.py').read_text()}\n\n{changes}")
        (package / "lives/case_agents.py").write_text(
            "\n".join([(here / "case_agents.py").read_text(), *self._case_code(revisions), ""])
        )
        for name, plan in self._plans(revisions).items():
            header = {"apiVersion": "aip/v3", "kind": "Plan"}
            self.plan.with_name(name).write_text(json.dumps(header | plan, indent=1))

    def _case_code(self, revisions: Mapping[str, Revision]) -> Iterator[str]:
        yield f"LEDGER = {str(self.folder / 'ledger')!r}"
        for id, revision in revisions.items():
            yield f"USD[{id!r}] = {revision.usd}" + "  # This line was reviewed." * revision.comments
        yield '\n\nclass Teller(BaseTeller):\n    """Each capability serves one case."""'
        for id, revision in revisions.items():
            if body := _body_of(self.cases[id], revision):
                yield "\n    @aip.capability(durable=True)"
                yield f"    async def handle_{id}(self, {revision.parameter}: str, ctx: aip.Context) -> None:"
                yield from (f"        {line}" for line in body)

    def _plans(self, revisions: Mapping[str, Revision]) -> dict[str, dict[str, Any]]:
        plans, triggers, schedules = {}, {}, {}
        for id, piece in self.pieces.items():
            times = {"cron": piece.cron, "with": {"job": self.job(piece)}, **self.rules_of(piece)}
            if piece.kind == "trigger":
                triggers[id] = {"agent": "account", "key": id, "capability": "triggered", **times}
            elif piece.kind in ("schedule", "workflow"):
                schedules[id] = {"plan": f"{id}.yaml", **times}
                plans[f"{id}.yaml"] = _workflow(piece)
        for id, case in self.cases.items():
            if case.kind == "run":
                schedules[id] = {"plan": f"{id}.yaml", "cron": NEVER}
                plans[f"{id}.yaml"] = _waiting_run(case)
            elif case.kind == "standing":
                plans[f"{id}.yaml"] = _standing_run(case)
        service = {
            "metadata": {"name": SERVICE},
            "untrusted": "allow",
            "agents": {
                "account": {"use": f"{AGENTS}:Account"},
                "teller": {"use": f"{CASE_AGENTS}:Teller"},
                "keeper": {"use": f"{CASE_AGENTS}:Keeper"},
                "intake": {"use": f"{CASE_AGENTS}:Intake"},
                "payer": {"use": f"{CASE_AGENTS}:Payer", "message_limits": {"concurrency": 1}},
            },
            "rules": [_rule(id, revisions[id]) for id, case in self.cases.items() if case.has_rule],
            "triggers": triggers,
            "schedules": schedules,
        }
        return plans | {self.plan.name: {key: value for key, value in service.items() if value}}


def _body_of(case: Case, revision: Revision) -> list[str]:
    """Return the lines of the capability that the `Teller` has for a case, if it has one."""
    ref = revision.parameter
    return {
        "invoice": [f'await pay_once(ctx, "{revision.effect}_{case.id}", {ref})'],
        "reminder": [f"await pay(ctx, {ref})"],
        "order": [f'await ctx.wait_for_event("go:" + {ref})', f"await pay(ctx, {ref})"],
        "allowance": [f"await pay(ctx, {ref})"],
        "run": [f'await pay(ctx, {ref}, {case.is_spoiled} and {ref} == "{ref_of(case, "1")}")'],
    }.get(case.kind, [])


def _rule(id: str, revision: Revision) -> dict[str, Any]:
    return {
        "name": f"{revision.rule}_{id}",
        "capability": f"{revision.prefix}handle_{id}",
        "total": {"by": "project"},
        "when": f"total > {revision.limit}",
        "then": "deny",
    }


def _waiting_run(case: Case) -> dict[str, Any]:
    def pay(n: str) -> dict[str, Any]:
        return {"agent": "teller", "capability": f"handle_{case.id}", "with": {"order": ref_of(case, n)}}

    wait = {"agent": "teller", "capability": "wait", "with": {"ref": ref_of(case, "1")}}
    return {
        "metadata": {"name": case.id},
        "untrusted": "allow",
        "agents": {"teller": {"use": f"{CASE_AGENTS}:Teller"}},
        "tasks": {"a": pay("0"), "wait": wait | {"needs": ["a"]}, "b": pay("1") | {"needs": ["wait"]}},
    }


def _standing_run(case: Case) -> dict[str, Any]:
    settle = {"agent": "cashier", "capability": "settle", "with": {"refs": "${{ inputs.refs }}"}}
    return {
        "metadata": {"name": case.id},
        "untrusted": "allow",
        "inputs": {"refs": {"type": "array"}},
        "agents": {"cashier": {"use": f"{CASE_AGENTS}:Cashier", "key": case.id}},
        "tasks": {"settle": settle},
    }


def _workflow(piece: Piece) -> dict[str, Any]:
    def book(part: str) -> dict[str, Any]:
        arguments = {"job": "${{ inputs.job }}", "part": part}
        return {"agent": "clerk", "capability": "book", "with": arguments}

    undo = {"compensate": book("refund")} if piece.compensates else {}
    return {
        "metadata": {"name": piece.id},
        "untrusted": "allow",
        "inputs": {"job": {"type": "object"}},
        "defaults": {"retry": {"attempts": 3, "backoff": {"initial": "200ms"}}},
        "agents": {"clerk": {"use": f"{AGENTS}:Clerk"}},
        "tasks": {"a": book("a") | undo, "b": book("b") | {"needs": ["a"]}},
    }
