"""A platform in one process, without Ray, for tests of agents. Begin with `harness.py`.

`application` (`applications.py`) runs the whole embedded platform, with chat, the inbox and timers. `platform` runs only cells:

    async with aip.testing.platform(Greeter) as p:
        assert await p.call("greeter/ada", "greet", name="Ada") == "hello, Ada"

Cells, guard, mailboxes, activation, checkpoints and effects are those of a real platform (`aip.runtime`). Only two things
differ. Cells call each other as functions, and checkpoints and recorded steps are kept in memory. These calls show the options:

    platform(ScriptedModel("writer", "Hi"), plan=…)   has the agents, the budget and the settings of a plan
    platform(Greeter, cells=2)                        spreads the agents over two cells
    platform(configured(Writer, "critic", tone=1))    hosts a class under a name and with a configuration, like an agent of a plan
    platform(Writer, budget={"tokens": 1_000})        limits all calls of the test together; `p.spent` is their spending
    platform(Clerk, effects={"tickets": function})    gives agents the connector `tickets` (`ctx.effect("tickets", {...})`)
    platform(Clerk, answers={"colour": "red"})        answers `ctx.question("Which colour?", name="colour")`; None declines
    platform(Clerk, approver=lambda asked: True)      decides approvals: True approves, False or a comment denies
    platform(Clerk, ScriptedModel("writer", "Hi"))    gives agents a model that follows a script
    platform(Clerk, policy="rules.yaml")              enforces a policy: rules, or a bundle
    platform(Clerk, data_dir=tmp_path)                sets `ctx.data_dir` of all agents; by default a temporary folder
    platform(Memory, memory_home=tmp_path)            keeps memories in this data directory; without it, in a temporary one
    platform(Clerk, skip_time=True)                   ends each `ctx.sleep` at once, by moving the clock
    p.check_replay("clerk/a", "pay", usd=5)           interrupts the work at every step, then calls like `p.call`
    p.cancel("clerk/a")                               cancels a call that waits, so that its `finally` blocks run
    p.kill("greeter/ada"), p.lift("greeter/ada")      issues a kill order, and revokes it

Effects go through the real effect gateway. So an effect is performed once per idempotency key, and a kill order stops it. Each
function in `effects` stands for an outside service, and decides the effect's outcome:

    it returns                  the outcome is a copy of the result
    it raises `EffectFailed`    nothing happened, and the same key can be tried again
    it raises anything else     the outcome is unknown: `EffectInDoubt`

A kill order can stop an effect only before its irreversible step. For a synchronous function, that step is the whole call. For
an asynchronous function, it is the start, and the outcome follows on completion.

In a test, every agent may use every connector, and connectors have no allow-lists.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from ..errors import AIPError
from ..governance.kill import Level
from .harness import TestPlatform, configured, platform
from .ports import LocalTransport, MemoryAudit
from .world import LostChange

if TYPE_CHECKING:
    from ..models.scripted import ScriptedModel, tool_call
    from .applications import TestApplication, application
    from .transcripts import play


def __getattr__(name: str) -> Any:
    """Import the helpers for scripted models, applications and transcripts on first use."""
    module = {
        "ScriptedModel": "models.scripted",
        "tool_call": "models.scripted",
        "application": "testing.applications",
        "TestApplication": "testing.applications",
        "play": "testing.transcripts",
    }
    if name not in module:
        raise AttributeError(f"module 'aip.testing' has no attribute {name!r}")
    return getattr(importlib.import_module(f"aip.{module[name]}"), name)


__all__ = [
    "AIPError",
    "Level",
    "LocalTransport",
    "LostChange",
    "MemoryAudit",
    "ScriptedModel",
    "TestApplication",
    "TestPlatform",
    "application",
    "configured",
    "platform",
    "play",
    "tool_call",
]
