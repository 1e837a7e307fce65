"""Reads the keys `env`, `env_file`, `workdir` and `scratch_files` of a plan."""

from __future__ import annotations

from ...base.ids import OWN_CODE
from ..plan import EnvironmentSpec, Isolation, Plan
from . import vocabulary as v
from .reader import Section


def environment(section: Section, plan: Plan) -> EnvironmentSpec:
    first_key = next(key for key in v.ENVIRONMENT_KEYS if key in section)
    env = section.read("env") or {}
    for name, text in env.items():
        if name.startswith(v.PLATFORM_VARIABLES):
            message = f"env.{name} would change the platform's own process"
            section.problem("env", "plan.value", message, "choose a name without AIP_ or RAY_")
        if "\0" in text or "${" in text:
            message = f"env.{name} has ${{…}}, which is not expanded here, or a null character"
            section.problem("env", "plan.value", message, "write the value itself, or secret:NAME")
    files = section.read("env_file")
    has_code = any(
        agent.isolation is not Isolation.CONTAINER and not agent.use.startswith(OWN_CODE)
        for agent in plan.agents.values()
    )
    runs_plans = "schedules" in section or any(task.plan for task in {**plan.tasks, **plan.closing}.values())
    if not has_code and not runs_plans:
        message = f"{first_key} has no effect: it does not reach sandboxes, models or tool servers"
        section.problem(first_key, "plan.value", message, "remove it; a sandbox takes settings as `config`")
    return EnvironmentSpec(
        section.reader.position(section.node.keys[first_key]),
        env,
        (files,) if isinstance(files, str) else None if files is None else tuple(files),
        section.read("workdir") or "",
        tuple(section.read("scratch_files") or ()),
    )
