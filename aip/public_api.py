"""Lists the public API.

All other modules and names are internal.
"""

from importlib import import_module
from pkgutil import iter_modules

from . import results

RESULTS = ["aip.results", *(info.name for info in iter_modules(results.__path__, "aip.results."))]

# The public names of each public module. None means its `__all__`, or else the classes that it defines.
MODULES: dict[str, list[str] | None] = {
    "aip": None,
    "aip.adapters": None,
    "aip.adapters.deepagents": None,
    "aip.adapters.langgraph": ["agent_of", "plan_model"],
    "aip.adapters.openai_agents": ["agent_of"],
    "aip.adapters.pydantic_ai": ["agent_of"],
    "aip.agent.transactions": ["receipts_sql", "remove_receipts"],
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
    """Return the public names of a module in `MODULES`."""
    members = vars(import_module(module))
    classes = [
        name for name, value in members.items() if isinstance(value, type) and value.__module__ == module
    ]
    return list(MODULES[module] or members.get("__all__", classes))
