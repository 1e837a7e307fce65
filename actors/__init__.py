"""The Ray actors of AIP, one per folder. Each is a thin process around state machines from the other packages.

Begin with `base/process.py`, their base class, and `root/orchestrator.py`, which supervises them all. `clients` declares the
requests that each one answers. The package is `aip.actors`, so that a program may have an `actors.py` of its own.
"""

import importlib
import sys

if __name__ != "aip.actors":  # A program has the checkout on its path and imports this package as `actors`.
    sys.modules[__name__] = importlib.import_module("aip.actors")
