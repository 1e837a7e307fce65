"""What faces outside programs: the gateway on Ray Serve, the issuer of cards, and guarded MCP servers."""
