"""The guard (`checks.py`) and the inputs of its decisions: credentials, approvals and conversation ownership."""
