"""`scripts/bench failures`: one application that pays, put through the same failures on each system.

A *scenario* (`scenarios.py`) drives an application through its *door* (`apps/door.py`), kills it and deploys it anew. The
application pays into the ledger of an outside *world* (`world.py`). A *trial* (`trial.py`) is one scenario on one system, and its
verdict is computed from that ledger and from what the callers saw (`verdict.py`). No scenario knows which system it drives.

`catalog.py` lists the systems, their programs and the scenarios.
"""
