"""Test-starts deployed code before it serves. Each test is a Ray task in a new process on the control node.

The task uses the code's runtime environment. The test of `on_start` stops as soon as it needs the platform, because otherwise
the agent's timers, messages and effects would happen twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn, cast

import msgspec

from aip.agent import Context, Turn
from aip.base.ids import project_of_pool
from aip.compute.copy_guard import CopyGuard
from aip.compute.environment import OF_TASK, Environment
from aip.compute.working_copy import kept_copy
from aip.errors import AIPError, ErrorRecord, PlanInvalid, from_record, to_record
from aip.runtime.agent_error import agent_error, own_line
from aip.runtime.turns.agent_type import AgentType
from aip.storage.settings import Home

from ..base.host import on_node
from ..records.pool import INSTALL_S, PoolSpec

# The length of the end of pip's output that an error keeps, since the reason is there.
CAUSE_CHARS_MAX = 1_000


async def in_environment(runtime_env: Mapping[str, Any], home: Home, work: Callable[[], Any]) -> Any:
    """Run `work` in the runtime environment and return its result. Raises its errors, or `PlanInvalid` if it cannot run."""
    import ray

    here = on_node(ray.get_runtime_context().get_node_id())
    try:
        once = ray.remote(num_cpus=0, max_calls=1, max_retries=0, runtime_env=dict(runtime_env))(_run)
        task = once.options(**here).remote(home.root, work)
        try:
            result = await asyncio.wait_for(task, INSTALL_S)
        finally:
            ray.cancel(task, force=True)
    except (ray.exceptions.RayError, ValueError, TypeError, TimeoutError) as error:
        lines = [line.strip() for line in str(error).splitlines()]
        cause = "\n".join([line for line in lines if line.startswith("ERROR")] or lines)[-CAUSE_CHARS_MAX:]
        raise PlanInvalid(
            f"the new version cannot be installed or run: {cause or f'no answer within {INSTALL_S:g} s'}",
            hint="check its dependencies; the platform's Python needs pip and a package index",
        ) from None
    if isinstance(result, ErrorRecord):
        raise from_record(result)
    return result


def _run(home: Path, work: Callable[[], Any]) -> Any:
    os.environ["AIP_HOME"] = str(home)
    try:
        msgspec.json.decode(os.environ.get(OF_TASK, "{}"), type=Environment).enter()
        return work()
    except AIPError as error:
        return to_record(error)


class _NeedsPlatform(BaseException):
    """Stops the test of `on_start`. It is a `BaseException`, so that `except Exception` does not catch it."""


class _TrialTurn:
    restored, run, is_durable = None, "", False

    def __init__(self, pool: PoolSpec) -> None:
        if name := pool.data:
            self.data_dir = lambda: Home.find().data(project_of_pool(pool.pool), name)

    @property
    def agent(self) -> str:
        reader = sys._getframe(2).f_globals["__name__"]
        # This is a test start, so the agent's address is a placeholder. AIP's own code accepts that. User code might look up
        # data by the address and fail. So end the test when user code reads `ctx.agent`.
        if sys._getframe(1).f_code.co_name == "agent" and not reader.startswith("aip."):
            raise _NeedsPlatform
        return "preflight/any"

    def __getattr__(self, name: str) -> NoReturn:
        raise _NeedsPlatform


def try_agents(pool: PoolSpec, timeout_s: float) -> None:
    """Create and start one agent of each of the pool's types. Raises `PlanInvalid` if any fails."""

    async def start(kind: AgentType) -> None:
        with contextlib.suppress(_NeedsPlatform):
            await asyncio.wait_for(kind.make().on_start(Context(cast(Turn, _TrialTurn(pool)))), timeout_s)

    root = str(kept_copy(Path(pool.code_root)))
    sys.path.insert(0, root)
    environment = Environment(**(pool.environment or {}))
    environment.enter()
    CopyGuard(root, environment.workdir, environment.scratch_files).install()
    for name, entry in pool.types.items():
        kind = AgentType(name, entry, root, config=pool.configs.get(name, {}))
        try:
            kind.load()
            asyncio.run(start(kind))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - any exception of the user's code is the result
            where, cause = own_line(error, root) or entry, agent_error(error, root)
            message = f"the new version does not start, so nothing was changed: {where}: {cause.message}"
            raise PlanInvalid(message, hint=cause.hint or "correct it, and submit again") from None
