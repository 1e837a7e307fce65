"""Finds the rules of the plan that a message belongs to (`aip/governance/policy/plan_rules.py`).

A message's label `PLAN_RULES` holds a run id and the digest of that run's rules. Rules are cached by digest. On a cache miss, a
process on the control node reads them from the run's specification. A cell may be on another node, so it fetches them from the
orchestrator before the turn begins.

A run's rules include those that it inherits from its parent, or from the service whose schedule has started it. They are read
from that run's specification, or once it has been removed, from the copy that was made at the start.

A run with tasks also has the rules of its plan's latest release (`actors/records/plan_releases.py`).

If a plan update has replaced the rules meanwhile, the new rules apply. A message is refused if its rules cannot be loaded.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from cachetools import FIFOCache
from msgspec.structs import replace

from aip.base.ids import RUN, base_type, plain_type
from aip.base.system.sized_cache import SizedCache
from aip.errors import NotFound, Unavailable
from aip.governance.policy.plan_rules import BoundRules, decode_rules, rules_digest, rules_label
from aip.governance.policy.rules import GROUPS
from aip.storage.settings import Home

if TYPE_CHECKING:
    from ..records.run_spec import RunSpec

CACHED_BYTES_MAX = 16 << 20  # This is enough for the encoded rules of a few thousand plans.
ENTRY_BYTES = 1_024
RUNS_MAX = 4_096  # The rules of this many runs are remembered.
COMBINED_MAX = 256  # The number of combinations of own and inherited rules that are remembered.


class PlanBooks:
    def __init__(self, home: Home) -> None:
        # Fetches a run's rules. Set only in a cell.
        self.fetch: Callable[[str], Awaitable[bytes]] | None = None
        self._home = home
        self._known: SizedCache[str, tuple[str, BoundRules]] = SizedCache(CACHED_BYTES_MAX)  # By digest.
        # Run id -> digest of the rules last fetched for that run. After a plan update, older messages still name the old
        # digest. If the old rules are not cached, these rules are used instead.
        self._fetched: FIFOCache[str, str] = FIFOCache(RUNS_MAX)

    def add(self, encoded: bytes) -> tuple[str, BoundRules]:
        entry = rules_digest(encoded), decode_rules(encoded)
        self._known.put(entry[0], entry, ENTRY_BYTES + len(encoded))
        return entry

    async def load(self, label: str) -> None:
        run, _, digest = label.partition(" ")
        if self.fetch is not None and self._known.get(digest) is None:
            self._fetched[run] = self.add(await self.fetch(run))[0]

    def get(self, label: str) -> tuple[str, BoundRules]:
        """Return the digest and the rules for a label. Raises `Unavailable` and `NotFound`."""
        run, _, digest = label.partition(" ")
        if entry := self._known.get(digest):
            return entry
        if self.fetch is None:
            return self.add(stored_rules(self._home, run)[1])
        if entry := self._known.get(self._fetched.get(run, "")):
            return entry
        raise Unavailable(f"the rules of the plan of {run[:80]} are not loaded", hint="try again")


def stored_rules(home: Home, run: str) -> tuple[str, bytes]:
    """Return a run's project and its current `BoundRules`, which are empty if it has none. Raises `NotFound`."""
    from ..records.plan_releases import latest_release
    from ..records.run_spec import spec_version

    if not RUN.match(run):  # The name comes from a cell and is used as a folder name.
        raise NotFound("there is no such run")
    stored = _read(home, run, spec_version(home, run))
    rules = stored.rules
    latest = latest_release(home, stored.project, stored.plan).rules if stored.plan else b""
    if latest and latest != stored.declared:
        rules = _with_latest(stored.named, latest)
    if not stored.outer_run:
        return stored.project, rules
    try:
        outer = stored_rules(home, stored.outer_run)[1]
    except NotFound:
        outer = stored.outer_rules
    return stored.project, _with_inherited(rules, outer, stored.conversation) if outer else rules


def binds_inner_runs(home: Home, run: str) -> bool:
    """Return whether a run has rules that the runs of its tasks and schedules inherit. Raises `NotFound`."""
    return bool((rules := stored_rules(home, run)[1]) and decode_rules(rules).inherited(""))


def with_outer_rules(home: Home, spec: RunSpec) -> RunSpec:
    """Return a new run's specification with a copy of the rules that it inherits, for the time after their run's removal."""
    outer_run = spec.parent or spec.service
    return replace(spec, outer_rules=stored_rules(home, outer_run)[1]) if outer_run else spec


def current_label(home: Home, run: str) -> str:
    """Return the value of the message label `PLAN_RULES`, which identifies the current rules of a run's plan.

    Return "" if the run has no rules or was removed.
    """
    try:
        encoded = stored_rules(home, run)[1] if run else b""
    except NotFound:
        return ""
    return rules_label(run, encoded) if encoded else ""


class _Stored(NamedTuple):
    project: str
    plan: str  # The plan whose later releases bind the run. An update replaces a service's rules instead.
    declared: bytes
    named: bytes  # The `BoundRules` with the names of the run's agents, even if it declares no rules.
    outer_run: str
    outer_rules: bytes
    # The conversation for the rules of `outer_run`: a parent's run, or each scheduled run itself.
    conversation: str

    @property
    def rules(self) -> bytes:
        return self.named if self.declared else b""


@lru_cache(RUNS_MAX)
def _read(home: Home, run: str, version: tuple[int, int]) -> _Stored:
    from ..records.run_spec import read_spec

    spec = read_spec(home, run)
    plan = "" if spec.serves or spec.rehearsal else spec.plan
    outer = spec.parent or spec.service, spec.outer_rules, spec.parent or run
    return _Stored(spec.project, plan, spec.rules or b"", _own_rules(spec), *outer)


def _own_rules(spec: RunSpec) -> bytes:
    agents: dict[str, tuple[str, ...]] = {}
    outside = {kind for use in spec.pools for kind in use.spec.outside}
    for name, kind in spec.types.items():
        # All models have one class, and so have all tool servers and all remote agents. Their configuration tells them apart.
        is_configured = kind in outside or name.startswith(GROUPS)
        known_as = base_type(kind) if is_configured else plain_type(kind)
        agents[known_as] = (*agents.get(known_as, ()), name)
    declared = decode_rules(spec.rules) if spec.rules else BoundRules(spec.plan)
    return replace(declared, binds_inner_runs=True, agents=agents).encode()


@lru_cache(COMBINED_MAX)
def _with_latest(own: bytes, latest: bytes) -> bytes:
    return decode_rules(own).under(decode_rules(latest)).encode()


@lru_cache(COMBINED_MAX)
def _with_inherited(own: bytes, outer: bytes, conversation: str) -> bytes:
    inherited, rules = decode_rules(outer).inherited(conversation), decode_rules(own)
    return replace(rules, outer=(*rules.outer, *inherited)).encode() if inherited else own
