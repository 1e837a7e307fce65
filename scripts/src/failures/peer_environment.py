"""The environment in which both peers run, and the edits that fit the programs of both."""

from __future__ import annotations

from bench_rows.peers import environment

from .systems import Host

VERSIONS = {"dbos": "3.9.0", "temporalio": "1.38.0", "pydantic-ai": "2.85.0"}
REQUIREMENTS = (
    f"dbos=={VERSIONS['dbos']}",
    f"temporalio=={VERSIONS['temporalio']}",
    f"pydantic-ai-slim[openai,mcp,dbos,temporal]=={VERSIONS['pydantic-ai']}",
    "httpx==0.*",
)
RENAMED_FIELD = [
    ("balance", "credit"),
    ("    credit: int = 0\n", "    credit: int = 0\n    late_fees: int = 0\n"),
]
# The same look-up that AIP's `verify` gets, which each attempt makes before it pays.
_PAID = (
    '    if await peer_bank.post("/find", key=idempotency_key()):\n        return f"paid {amount} to {to}"\n'
)
LOOK_UP = [(head := "async def pay(to: str, amount: int) -> str:\n", head + _PAID)]
MCP_ERROR_ENDS_CHAT = [('id="contractors"', 'id="contractors", tool_error_behavior="error"')]


def peer_host(package: str, *further: str) -> Host:
    """Return a host in the peers' environment, with any further requirements. Raises `PeerFailed`."""
    versions = {name: VERSIONS[name] for name in (package, "pydantic-ai")}
    return Host(environment((*REQUIREMENTS, *further)), versions)
