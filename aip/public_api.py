"""The public API. Any other module or name is internal; those of earlier releases stay through `former_names`."""

from importlib import import_module
from pkgutil import iter_modules

from . import results

RESULTS = ["aip.results", *(one.name for one in iter_modules(results.__path__, "aip.results."))]

# Each public module with its names. None stands for its `__all__`, or without one for the classes that it defines.
MODULES: dict[str, list[str] | None] = {
    "aip": None,
    "aip.adapters": None,
    "aip.adapters.deepagents": None,
    "aip.adapters.langgraph": ["agent_of", "plan_model"],
    "aip.adapters.openai_agents": ["agent_of"],
    "aip.adapters.pydantic_ai": ["agent_of"],
    "aip.client": None,
    "aip.client.chat": ["ChatAPI", "error_of"],
    "aip.client.embedded": ["Embedded"],
    "aip.documents": ["Document", "Unreadable", "read"],
    "aip.errors": None,
    "aip.governance.kill.reset": ["SignedReset", "decode_reset"],
    "aip.memory": None,
    "aip.models": None,
    "aip.offers": ["Offer"],
    "aip.orchestration.plan": ["Isolation"],
    "aip.orchestration.schedules": ["CatchUp", "Overlap", "Schedule"],
    "aip.protocols.opa": ["Server", "app"],
    "aip.records": ["Records"],
    "aip.rehearsals": ["report", "violations"],
    "aip.secret": ["resolve"],
    "aip.settings": ["Limits"],
    "aip.testing": None,
    "agent_infrastructure_platform": None,
    **dict.fromkeys(RESULTS),
}


def names_of(module: str) -> list[str]:
    """The public names of one of `MODULES`."""
    found = vars(import_module(module))
    classes = [name for name, one in found.items() if isinstance(one, type) and one.__module__ == module]
    return list(MODULES[module] or found.get("__all__", classes))
