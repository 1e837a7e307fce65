"""The protocol layer, which translates external wire formats to AIP's envelopes and back. It makes no policy decisions.

Each protocol has a folder: `mcp`, `a2a`, `acp`, `anp`, `x402` for payments, `opa` for policy servers, and `front_ends` for
chat interfaces. Begin with `mcp/tool_server.py`, which makes a server of tools an agent.
"""
