"""Checks the `memory` setting of a plan's chat agents at submission."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...errors import UsageError
from ...orchestration.plan import Plan


def shares_memory(plan: Plan, memory: object) -> bool:
    """Return whether all people in the plan's chats would share this memory, although its setting does not say so."""
    is_named = (
        isinstance(memory, Mapping)
        and memory.get("recall")
        and memory.get("name")
        and "per_person" not in memory
    )
    return bool(plan.serves and is_named)


def check_memories(plan: Plan, file: str, manifests: Mapping[str, Mapping[str, Any]]) -> None:
    """Raise `UsageError` for an unusable setting, or for a memory that all people in a service's chats would share."""
    models = [name.removeprefix("models.") for name in plan.agents if name.startswith("models.")]
    for name, agent in plan.agents.items():
        memory = agent.config.get("memory")
        if not isinstance(memory, Mapping):
            continue
        # These are imported late, since `aip submit` needs them for no other plan.
        from ...messaging.chats import has_model_loop
        from ...models.llm_settings import NOT_SHARED, SHARED, contradiction_in

        if not has_model_loop(manifests[name]):
            continue
        place, model = (
            f"{file}: agents.{name}.config.memory",
            str(memory.get("consolidate") or "").removeprefix("models."),
        )
        if contradiction := contradiction_in(memory):
            raise UsageError(f"{place}: {contradiction}", hint="leave `name` and `recall` out")
        if model and model not in models and "/" not in model and "${{" not in model:
            raise UsageError(
                f"{place}.consolidate names no model of the plan: {model[:80]!r}",
                hint=f"write one of these: {', '.join(models)}",
            )
        if shares_memory(plan, memory):
            raise UsageError(f"{place}: {SHARED % (name, memory['name'])}", hint=NOT_SHARED)
