"""AIP, the Agent Infrastructure Platform: supervised agents on Ray, one guarded path for every message.

Each name is imported on first use, so that a command or a cell loads only the modules that it needs.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

if sys.platform == "win32":
    _refusal = ImportError(
        "AIP needs Linux or macOS, so on Windows install and run it in WSL (`wsl --install`)."
    )

    # The `aip` command imports this package before any of its own code runs, so only this hook can spare it the traceback.
    def _show(kind: Any, error: Any, trace: Any, earlier: Any = sys.excepthook) -> None:
        if error is _refusal:
            print(error, file=sys.stderr)
        else:
            earlier(kind, error, trace)

    sys.excepthook = _show
    raise _refusal

from .storage.settings import VERSION

if TYPE_CHECKING:
    from .agent import Agent, AgentRef, Context, Principal, Reservation, agent_of, capability
    from .agent.resources import Resource, resource
    from .agent.transactions import transaction
    from .agent.verify import Happened, NotHappened
    from .client import AsyncPlatform, Platform, connect
    from .client.embedded import embed
    from .errors import AgentFailed, AIPError, EffectFailed, EffectInDoubt, Outage, UsageError
    from .file import File
    from .gateway.application_routes import routes
    from .message import Message
    from .models import LLMAgent
    from .orchestrator import Orchestrator
    from .runtime.durable.declarations import Kept, Service
    from .runtime.terms import Approval
    from .runtime.thread_hooks import around_tools

__version__ = VERSION
__all__ = [
    "AIPError",
    "Agent",
    "AgentFailed",
    "AgentRef",
    "Approval",
    "AsyncPlatform",
    "Context",
    "EffectFailed",
    "EffectInDoubt",
    "File",
    "Happened",
    "Kept",
    "LLMAgent",
    "Message",
    "NotHappened",
    "Orchestrator",
    "Outage",
    "Platform",
    "Principal",
    "Reservation",
    "Resource",
    "Service",
    "UsageError",
    "agent_of",
    "around_tools",
    "capability",
    "connect",
    "embed",
    "resource",
    "routes",
    "transaction",
]

_MODULES = {
    "AIPError": "errors",
    "AgentFailed": "errors",
    "Approval": "runtime.terms",
    "AsyncPlatform": "client",
    "EffectFailed": "errors",
    "EffectInDoubt": "errors",
    "UsageError": "errors",
    "File": "file",
    "Happened": "agent.verify",
    "NotHappened": "agent.verify",
    "Outage": "errors",
    "Kept": "runtime.durable.declarations",
    "LLMAgent": "models",
    "Message": "message",
    "Orchestrator": "orchestrator",
    "Platform": "client",
    "Resource": "agent.resources",
    "resource": "agent.resources",
    "Service": "runtime.durable.declarations",
    "around_tools": "runtime.thread_hooks",
    "connect": "client",
    "routes": "gateway.application_routes",
    "embed": "client.embedded",
    "transaction": "agent.transactions",
}


def __getattr__(name: str) -> Any:
    if name in __all__:
        value = getattr(import_module(f".{_MODULES.get(name, 'agent')}", __name__), name)
        globals()[name] = value
        return value
    # These submodules are available as attributes after a plain `import aip`.
    if name in ("agent", "errors", "rehearsals", "settings"):
        return import_module(f".{name}", __name__)
    raise AttributeError(f"module 'aip' has no attribute {name!r}")
