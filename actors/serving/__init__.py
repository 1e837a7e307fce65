"""The interfaces for outside programs: the gateway on Ray Serve, the issuer of agent cards, and guarded MCP servers."""
