"""Enforces a policy on a test platform, with the same code as on a real platform."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache, lru_cache
from pathlib import Path

from aip.actors.guard.local_policy import Approvals, LocalPolicy
from aip.actors.guard.rule_conditions import check_conditions

from ..governance.policy import rollout
from ..governance.policy.bundle import Bundle
from ..governance.policy.engine import PolicyEngine
from ..governance.policy.load_gate import pass_gate, ready_engine
from ..governance.policy.rule_memory import LocalMemory
from ..runtime.delivery.placement import AgentFacts
from ..runtime.guard.credential import Credentials
from ..runtime.ports import Clock
from ..storage.settings import Home

BUNDLES_KEPT = 16


@contextmanager
def enforced(
    path: str | os.PathLike[str],
    known: Callable[[str], AgentFacts],
    clock: Clock,
    credentials: Credentials,
    approvals: Approvals,
) -> Iterator[LocalPolicy]:
    """Activate the policy at this path, with its labels in a temporary folder. Raises `BundleRejected`."""
    engine = _checked(_shipped() if Path(path) == rollout.shipped() else rollout.read(Path(path)))
    with tempfile.TemporaryDirectory(prefix="aip-policy-") as folder:
        home = Home(Path(folder))
        home.make()
        policy = LocalPolicy(
            home,
            lambda *_: None,
            lambda address: "cell",
            known=known,
            approvals=approvals,
            clock=clock,
        )
        with closing(policy):
            policy.credentials = credentials
            policy.rules.memory = LocalMemory(clock)
            policy.activate(engine)
            yield policy


@cache
def _shipped() -> Bundle:
    """Read AIP's own policy once, since every test platform without another enforces it."""
    return rollout.read(rollout.shipped())


@lru_cache(BUNDLES_KEPT)
def _checked(bundle: Bundle) -> PolicyEngine:
    """Run a bundle's load-time checks, and compile it once for all tests."""
    check_conditions(bundle)
    pass_gate(bundle, _shipped())
    return ready_engine(bundle)
