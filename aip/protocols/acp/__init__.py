"""Implements the run API of ACP 0.2.0, the Agent Communication Protocol of IBM and BeeAI, with AIP's messages.

The protocol was merged into A2A in 2025 and will not change. It is neither Zed's Agent Client Protocol nor AGNTCY's Agent
Connect Protocol. `runs.py` builds the protocol's objects, and `server.py` serves its routes. `messages.py` has AIP's own
extensions.
"""
