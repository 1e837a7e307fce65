"""`Orchestrator`: a simple interface that registers agents and runs plans on a single node.

    orchestrator = Orchestrator()
    orchestrator.register_agent(agent, capabilities)
    results = await orchestrator.execute(plan)

`agent` is an `aip.Agent` class or a function in an importable module, and `capabilities` are those it must have. `plan` is the
path of a plan.yaml, or a mapping with the same keys. `apiVersion`, `kind`, `metadata`, `agents` and `outputs` can be left out,
and are derived from the registered agents. The plan runs on this machine's platform, with the same checks as any submitted
plan.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from .agent import Agent, agent_of, type_name
from .client import Platform, connect, whoami
from .client.deployment.build import prepare
from .errors import UsageError
from .migrations.versions import API_VERSION
from .storage.settings import Home


class Orchestrator:
    """Runs plans with registered agents. The first `execute` starts the platform, if none is running."""

    def __init__(self, home: Home | Path | str | None = None) -> None:
        self._home = Home.find(home)
        self._agents: dict[str, type[Agent]] = {}
        self._entries: dict[str, str] = {}
        self._folder: Path | None = None

    def register_agent(
        self, agent: type[Agent] | Agent | Callable[..., Any], capabilities: Sequence[str] = ()
    ) -> str:
        """Make an agent available to plans, and return the name by which they refer to it.

        Args:
            agent: A class or a function, in a module that is not the main script. For an instance, only its class is used.
            capabilities: Raise `UsageError` if the agent lacks any of these. Its other capabilities stay available too.
        """
        source = type(agent) if isinstance(agent, Agent) else agent
        kind = agent_of(source)
        missing = sorted(set(capabilities) - kind.capabilities.keys())
        if missing:
            has = ", ".join(sorted(kind.capabilities))
            raise UsageError(f"{kind.__name__} has no capability {missing[0]!r}", hint=f"it has: {has}")
        name = type_name(kind).replace("-", "_")
        folder, entry = located(source)
        if self._folder not in (None, folder):
            raise UsageError(
                f"a plan cannot use agents from both {self._folder} and {folder}",
                hint="move them into one folder",
            )
        self._folder = folder
        self._entries[name], self._agents[name] = entry, kind
        return name

    async def execute(
        self, plan: str | Path | Mapping[str, Any], inputs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run a plan and return its outputs. Raises the error that made it fail.

        Args:
            plan: The path of a plan file, or a plan as a map. A map needs only `tasks`: a task without an `agent` goes to
                the first registered agent with its capability, and the outputs are those of all tasks, by name.
            inputs: Values for the plan's `inputs`, by name.
        """
        return await asyncio.to_thread(self._execute, plan, dict(inputs or {}))

    def _execute(self, plan: str | Path | Mapping[str, Any], inputs: dict[str, Any]) -> Any:
        with connect(self._home, start=True) as platform:
            if isinstance(plan, Mapping):
                source = yaml.safe_dump(self._whole(plan), sort_keys=False).encode()
                spec = prepare(self._home, source, "plan", self._folder or Path.cwd(), inputs, by=whoami())
                run = platform.submit_spec(spec)
            else:
                run = platform.submit(Path(plan), inputs)
            return platform.result(run)

    def _whole(self, plan: Mapping[str, Any]) -> dict[str, Any]:
        agents = {name: {"use": entry} for name, entry in self._entries.items()}
        tasks = {name: self._assigned(task) for name, task in plan.get("tasks", {}).items()}
        outputs = {name: f"${{{{ tasks.{name}.output }}}}" for name in tasks}
        whole = {"apiVersion": API_VERSION, "kind": "Plan", "metadata": {"name": "plan"}, "outputs": outputs}
        return {**whole, **plan, "agents": {**agents, **plan.get("agents", {})}, "tasks": tasks}

    def _assigned(self, task: Mapping[str, Any]) -> dict[str, Any]:
        """Return the task with an agent. If it names none, assign the first registered agent that has its capability."""
        if "agent" in task or "assign" in task or "capability" not in task:
            return dict(task)
        names = [name for name, kind in self._agents.items() if task["capability"] in kind.capabilities]
        return {**task, "agent": names[0]} if names else dict(task)


def located(given: Any) -> tuple[Path, str]:
    """Return the import folder of an agent's class or function, and its `module:name`. Raises `UsageError`."""
    source = inspect.getsourcefile(given)
    if source is None:
        raise UsageError(f"{given!r} has no source file", hint="define the agent in a module")
    path = Path(source).resolve()
    if given.__module__ == "__main__":
        raise UsageError(
            f"{given.__name__} is defined in the main script, which cells cannot import without running it",
            hint=f"move it into a module beside {path.name} and import it",
        )
    return path.parents[given.__module__.count(".")], f"{given.__module__}:{given.__qualname__}"


def outcome(platform: Platform, run: str) -> Any:
    """Wait until a run has ended, and return its outputs or raise its error."""
    return platform.result(run)
