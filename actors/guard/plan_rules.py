"""Finds the rules of the plan that a message belongs to (`aip/governance/policy/plan_rules.py`).

A message's label `PLAN_RULES` holds a run id and the digest of that run's rules. Rules are cached by digest. On a cache miss, a
process on the control node reads them from the run's specification. A cell may be on another node, so it fetches them from the
orchestrator before the turn begins.

If a plan update has replaced the rules meanwhile, the new rules apply. A message is refused if its rules cannot be loaded.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import lru_cache

from aip.base.ids import RUN
from aip.base.system.sized_cache import SizedCache
from aip.errors import NotFound, Unavailable
from aip.governance.policy.plan_rules import PlanRules, decode_rules, rules_digest, rules_label
from aip.storage.settings import Home

CACHED_BYTES_MAX = 16 << 20  # This is enough for the encoded rules of a few thousand plans.
ENTRY_BYTES = 1_024
RUNS_MAX = 4_096  # The rules of this many runs are remembered.


class PlanBooks:
    def __init__(self, home: Home) -> None:
        # Fetches a run's rules. Set only in a cell.
        self.fetch: Callable[[str], Awaitable[bytes]] | None = None
        self._home = home
        self._known: SizedCache[str, tuple[str, PlanRules]] = SizedCache(CACHED_BYTES_MAX)  # By digest.
        # Run id -> digest of the rules last fetched for that run. After a plan update, older messages still name the old
        # digest. If the old rules are not cached, these rules are used instead.
        self._fetched: dict[str, str] = {}

    def add(self, encoded: bytes) -> tuple[str, PlanRules]:
        entry = rules_digest(encoded), decode_rules(encoded)
        self._known.put(entry[0], entry, ENTRY_BYTES + len(encoded))
        return entry

    async def load(self, label: str) -> None:
        run, _, digest = label.partition(" ")
        if self.fetch is not None and self._known.get(digest) is None:
            fetched = self.add(await self.fetch(run))[0]
            self._fetched.pop(run, None)
            self._fetched[run] = fetched
            if len(self._fetched) > RUNS_MAX:
                del self._fetched[next(iter(self._fetched))]

    def get(self, label: str) -> tuple[str, PlanRules]:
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
    """Return a run's project and the current rules of its plan. Raises `NotFound`."""
    from ..records.run_spec import spec_version

    if not RUN.match(run):  # The name comes from a cell and is used as a folder name.
        raise NotFound("there is no such run")
    return _read(home, run, spec_version(home, run))


def current_label(home: Home, run: str) -> str:
    """Return the value of the message label `PLAN_RULES`, which identifies the current rules of a run's plan.

    Return "" if the run has no rules or was removed.
    """
    try:
        encoded = stored_rules(home, run)[1] if run else b""
    except NotFound:
        return ""
    return rules_label(run, encoded) if encoded else ""


@lru_cache(RUNS_MAX)
def _read(home: Home, run: str, version: tuple[int, int]) -> tuple[str, bytes]:
    from ..records.run_spec import read_spec

    spec = read_spec(home, run)
    return spec.project, spec.rules or b""
