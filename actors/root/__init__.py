"""The orchestrator, the root of the tree of actors, and its parts."""
