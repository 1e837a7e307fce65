"""The entry points for agent tests: `platform`, `configured` and `TestPlatform`."""

from __future__ import annotations

import asyncio
import copy
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ..agent import agent_of, type_name
from ..agent.folders import agent_name, folders_of, workspace_of
from ..base.ids import PLAN_RULES, SERVED_BY, WORKSPACE, WORKSPACE_CLASS
from ..documents.folder import version_of
from ..errors import UsageError
from ..migrations.versions import check_version
from ..models.profiles.catalogue import with_listed
from ..models.profiles.names import with_defaults
from ..runtime.executor import executor_of
from ..runtime.guard.checks import Check, Permit
from ..runtime.guard.sessions import PLAN_SETTING
from ..runtime.turns.agent_type import AgentType
from ..runtime.turns.context_propagation import contain
from ..storage.settings import DEFAULT_LIMITS, Home, Limits
from .local_platform import CREDENTIALS, Approver, LocalPlatform, Work
from .ports import Outside
from .settings import Settings


class TestPlatform(LocalPlatform):
    """A platform in this process. `call`, `tell` and `stream` send messages as a client.

    Attributes:
        audit: The audit log, a `MemoryAudit`.
        approvals: The requests that the approver got.
        clock: Returns the cells' current time, including all skipped time.
        sent: Target, capability and content of each `ctx.send`. These messages are not delivered.
        timers: The timers that are set, by key. They never fire.
        added: The tasks of `ctx.add_tasks`, by name. They do not run.
        updated: The URIs of `ctx.resource_updated`.
    """

    __test__ = False

    async def check_replay(
        self,
        target: str,
        capability: str,
        /,
        *,
        world: Any = (),
        reset: Callable[[], object] | None = None,
        timeout_s: float | None = None,
        fields: Any = None,
        **arguments: Any,
    ) -> Any:
        """Check that the work is safe to replay, then make the call like `call` (docs/guides/testing.md). Sleeps are skipped.

        Copies of this platform run the call many times, and each run is interrupted at a different step. **Effects really run
        each time.** This method raises `AssertionError` if an interruption changes effects, messages, the answer, a checkpoint
        or `world`. The last run is on this platform, and gives the answer.

        A replay restores the recorded fields of a framework's context, but no other data that a tool changes.
        So any other change by a framework's tool causes a `LostChange` warning, unless the change is to `world`.

        Args:
            world: The list, dict, set or `Path` of a file that effects change, or a tuple of these. It is restored before each
                run, and compared after it.
            reset: A function that restores any other state before each run.
        """
        from .replay_check import check

        call = Work(self, CREDENTIALS, target, capability, arguments, timeout_s, dict(fields or {}), True)
        await check(call, world, reset)
        return await call.finish()


def configured(thing: Any, name: str = "", config: Mapping[str, Any] | None = None, **more: Any) -> AgentType:
    """Give an agent class or function a name and a configuration, like an entry in a plan's `agents`.

    Args:
        thing: The agent's class or function.
        name: The type in its addresses; by default that of the class or function.
        config: The values of its `Config`, by name.
        more: Further values of the configuration, which override those in `config`.
    """
    kind, values = agent_of(thing), {**(config or {}), **more}
    if (kind.__module__, kind.__name__) == ("aip.models.agent", "ModelAgent"):
        values = with_listed(with_defaults(values), time.time())
    return AgentType(name or type_name(kind), "", cls=kind, config=values)


@asynccontextmanager
async def platform(
    *things: Any,
    plan: str | os.PathLike[str] | None = None,
    api_version: str | None = None,
    cells: int = 1,
    limits: Limits = DEFAULT_LIMITS,
    checks: Sequence[Check | Permit] = (),
    budget: Mapping[str, int] | None = None,
    effects: Mapping[str, Outside] | None = None,
    answers: Mapping[str, Any] | None = None,
    approver: Approver | None = None,
    policy: str | os.PathLike[str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    skip_time: bool = False,
    ungoverned: str | None = None,
    untrusted: str | None = None,
    repeat_framework_tools: Sequence[str] | None = None,
    memory_home: str | os.PathLike[str] | None = None,
) -> AsyncIterator[TestPlatform]:
    """Run a platform with these agents in this process. Each agent's `on_stop` runs when the block ends.

    Args:
        things: Agent classes, functions, `configured` agents and scripted models. Each overrides a plan's agent of its name.
        plan: The path of a plan, which supplies the agents, budget and settings. The plan's models answer only from
            scripts, and its tool servers and remote agents are left out.
        api_version: Optional. Its only value is `aip/v3`, which changes nothing.
        cells: The number of cells over which the agents are spread, all in this process.
        limits: The runtime's limits; by default those of a platform without settings.
        checks: Further checks for the guard.
        budget: Limits by unit for all calls together, such as `{"tokens": 1_000}`.
        effects: A function for each connector, which gets the request. If it raises `EffectFailed`, nothing has happened; any
            other exception leaves the effect in doubt. Every agent may use every connector, without an allow-list.
        answers: Answers to `ctx.question`, keyed by the question's `name`. The answer None declines the question.
        approver: Called for each approval request. True approves; False or a comment denies; a dict corrects the arguments.
        policy: The path of rules or of a bundle to enforce.
        data_dir: The `ctx.data_dir` of all agents; by default a temporary folder.
        skip_time: Whether `call` moves the clock to the end of each `ctx.sleep`, instead of raising `Sleeping`.
        ungoverned: As in a plan: whether agents may send requests to vendors without the guard's checks. By default the plan
            decides; without a plan, they may not.
        untrusted: As in a plan: `approval`, `deny` or `allow`, for writes after untrusted text. By default the plan decides;
            without a plan, they need an approval.
        repeat_framework_tools: As in a plan: the tools of frameworks that are safe to repeat.
        memory_home: The data directory in which `Memory` reads and writes. By default it is a temporary folder of this
            platform, or `AIP_HOME` if that is set to a folder in which no real platform has run.
    """
    if isinstance(repeat_framework_tools, str):
        raise UsageError(
            f"repeat_framework_tools={repeat_framework_tools!r} is a string: write a list of names"
        )
    if ungoverned not in (None, "allow", "refuse"):
        raise UsageError(f"ungoverned={ungoverned!r} is invalid: write 'allow' or 'refuse'")
    if untrusted not in (None, "approval", "deny", "allow"):
        raise UsageError(f"untrusted={untrusted!r} is invalid: write 'approval', 'deny' or 'allow'")
    check_version(api_version, "aip.testing.platform")

    @cache
    def folder() -> Path:
        path = Path(data_dir or running.closing.enter_context(TemporaryDirectory(prefix="aip-data-")))
        path.mkdir(parents=True, exist_ok=True)
        return path

    def data() -> Path:
        with making:  # Synchronous capabilities call this from several threads.
            return folder()

    making = threading.Lock()
    kinds = [thing if isinstance(thing, AgentType) else configured(thing) for thing in things]
    with ExitStack() as opening:
        settings = Settings()
        if plan is not None:
            from .planned import opened

            kinds, settings = opening.enter_context(opened(Path(plan), kinds, policy))
        if untrusted is not None:
            settings = settings._replace(untrusted="" if untrusted == "allow" else untrusted)
        budget = settings.budget if budget is None else budget
        repeated = (
            settings.repeated_tools if repeat_framework_tools is None else tuple(repeat_framework_tools)
        )
        kinds = [copy.copy(kind) for kind in with_folder_agents(kinds)]
        for kind in kinds:
            kind.data_dir = kind.data_dir or data
            kind.refuses_ungoverned |= (
                settings.refuses_ungoverned if ungoverned is None else ungoverned == "refuse"
            )
            kind.repeated_tools = kind.repeated_tools if repeated is None else repeated
            kind.step_limits_s = settings.step_limits_s or kind.step_limits_s
        if policy is None and (settings.untrusted or settings.rules):
            from ..governance.policy.rollout import shipped

            policy = shipped()  # The policy enforces `untrusted` and the plan's rules.
        running = TestPlatform(
            kinds, cells, limits, checks, budget, effects or {}, answers or {}, approver, policy, skip_time
        )
        running.labels = {PLAN_SETTING: settings.untrusted} if settings.untrusted else {}
        if settings.rules and running.policy:
            running.labels[PLAN_RULES] = f"test {running.policy.rules.plans.add(settings.rules)[0]}"
        running.is_service = settings.is_service
        if settings.service:
            running.serve(settings.service)
        running.closing.enter_context(opening.pop_all())
    keep_memories(
        kinds, memory_home, lambda: running.closing.enter_context(TemporaryDirectory(prefix="aip-memory-"))
    )
    loop = asyncio.get_running_loop()
    factory = loop.get_task_factory()
    loop.set_default_executor(executor_of(limits))
    contain(loop)
    for cell in running.cells.values():
        cell.start()
    try:
        yield running
    finally:
        for cell in list(running.cells.values()):
            await cell.stop()
        loop.set_task_factory(factory)
        running.closing.close()


# Creates the agents that serve other agents' `knowledge`, `skills` and `workspace` settings, in a test without a plan.


def with_folder_agents(kinds: Sequence[AgentType]) -> list[AgentType]:
    """Return `kinds` plus the built-in agents that serve their `knowledge`, `skills` and `workspace` settings.

    A configured folder is looked up relative to the agent's source file, then to its parent folders, then to the current one.
    """
    result = list(kinds)
    for kind in kinds:
        for setting, folder in folders_of(kind.cls or object, kind.config).items():
            name, module = agent_name(setting, folder), kind.cls.__module__
            if not folder or any(other.name == name for other in result):
                continue
            file = "" if module.startswith("aip.") else getattr(sys.modules.get(module), "__file__", "")
            places = (root / folder for root in (*Path(file or "").parents, Path.cwd()))
            if path := next(filter(os.path.isdir, places), None):
                config = {"folder": str(path.resolve()), "version": version_of(path)}
                result.append(AgentType(name, SERVED_BY[setting], config=config))
            elif setting in kind.config:
                raise UsageError(
                    f"the setting `{setting}` is invalid: there is no folder {folder}",
                    hint="give its full path",
                )
    if users := [kind for kind in kinds if workspace_of(kind.cls or object, kind.config)]:
        folders = (folders_of(kind.cls or object, kind.config).get("skills") for kind in users)
        names = {agent_name("skills", folder) for folder in folders if folder}
        skills = [kind for kind in result if kind.name in names]
        for skill in skills:
            skill.config = {**skill.config, "has_workspace": True}
        result.append(
            AgentType(
                WORKSPACE,
                WORKSPACE_CLASS,
                config={"skills": {skill.name: skill.config["version"] for skill in skills}},
            )
        )
    return result


# Chooses the folder for a test's memories, which is never a real data directory unless the test names one.


def keep_memories(
    kinds: Sequence[AgentType], given: str | os.PathLike[str] | None, new_folder: Callable[[], str]
) -> None:
    """Set the data directory of the `Memory` agents among `kinds`.

    The first choice is the path `given`. The second is `AIP_HOME`, if no platform has run there. The last is `new_folder()`.
    """
    # If the module is not loaded, no class is a memory, so skip importing it.
    module = sys.modules.get("aip.memory.agent")
    memories = [kind for kind in kinds if module and kind.cls and issubclass(kind.cls, module.Memory)]
    if not memories:
        return
    home = Home.find(os.fspath(given) if given else _scratch_home() or new_folder())
    for kind in memories:
        cls = kind.load()
        kind.cls = type(cls.__name__, (cls,), {"__module__": cls.__module__, "_home_of_test": home})


def _scratch_home() -> Home | None:
    """Return `AIP_HOME` if it is set to a folder in which no platform has run. Tests set it to share memories."""
    home = Home.find()
    is_used = home.state.exists() or home.platform.exists()
    return home if os.environ.get("AIP_HOME") and not is_used else None
