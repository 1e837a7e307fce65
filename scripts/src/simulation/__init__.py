"""A deterministic simulation: the real runtime on a virtual clock, with all faults of docs/reference/semantics.md, drawn from a
seed."""
