"""The Ray actors of AIP, one per folder. Each is a thin process around state machines from the other packages.

Begin with `base/process.py`, their base class, and `root/orchestrator.py`, which supervises them all. `clients` declares the
requests that each one answers. The package is `aip.actors`, so that a program may have an `actors.py` of its own.
"""
