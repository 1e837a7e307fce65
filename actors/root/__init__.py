"""The orchestrator, which is the root of the supervision tree, and its components."""
