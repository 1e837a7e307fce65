"""The protocol layer: it translates the wire formats of others to envelopes and back, and decides nothing.

Each protocol has a folder: `mcp`, `a2a`, `acp`, `anp`, `x402` for payments, `opa` for policy servers, and `front_ends` for
chat interfaces. Begin with `mcp/tool_server.py`, which makes a server of tools an agent.
"""
