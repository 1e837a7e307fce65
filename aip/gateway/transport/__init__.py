"""Generic HTTP machinery of the gateway: sockets, bodies, streams, errors and limits on load. It knows no caller."""
