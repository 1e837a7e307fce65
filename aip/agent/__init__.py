"""The classes for authors of agents: `Agent`, `@capability`, `Context`. Begin with `base.py`, then `context.py`.

    class Greeter(aip.Agent):
        \"\"\"Greets people.\"\"\"

        @aip.capability
        async def greet(self, name: str, ctx: aip.Context) -> str:
            await ctx.progress(0.5, "thinking of a word")
            return f"hello, {name}"

A capability is a typed method. Its signature is its contract: the parameters and the return annotation become JSON Schemas, and
both are enforced at run time. `async def` runs on the cell's loop and must not block it; `def` runs in a thread; an async
generator streams. A parameter annotated `Context` receives the turn's context and is not part of the contract. An agent handles
one message at a time unless it sets `reentrant = True` (docs/reference/semantics.md, O2).

One class can serve as many different agents. Each has its own configuration, which the class declares as a nested pydantic
model and the plan supplies:

    class Writer(aip.Agent):
        class Config(pydantic.BaseModel):
            tone: str = "dry"                  # `agents: {writer: {use: "agents:Writer", config: {tone: warm}}}`

`self.config` is set to that model before `on_start`. An agent whose capabilities are only known at run time, such as a tool
server, sets `open_ended = True` and answers undeclared capabilities in `handle`.

A plain function can be an agent too: `agent_of(function)` wraps it as a type with one capability of the function's name.
"""

from ..base.ids import type_name
from ..message import Message
from ..runtime.terms import Approval, Terms
from .base import Agent, AgentCard, configuration, manifest, unknown_capability
from .context import AgentRef, CapabilityRef, Context, ModelRef, NarrowedContext, Principal, Turn, turn_of
from .contract import Capability, capability
from .effects import STEP
from .functions import add_functions, agent_of
from .reservation import Reservation

__all__ = [
    "STEP",
    "Agent",
    "AgentCard",
    "AgentRef",
    "Approval",
    "Capability",
    "CapabilityRef",
    "Context",
    "Message",
    "ModelRef",
    "NarrowedContext",
    "Principal",
    "Reservation",
    "Terms",
    "Turn",
    "add_functions",
    "agent_of",
    "capability",
    "configuration",
    "manifest",
    "turn_of",
    "type_name",
    "unknown_capability",
]
