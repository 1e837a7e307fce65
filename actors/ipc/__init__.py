"""How processes reach each other: sockets, Ray calls, proofs of identity, and typed requests."""
