"""The Ray actors of AIP, a folder each: thin processes around the state machines of the other packages.

Begin with `base/process.py`, their base class, and `root/orchestrator.py`, which supervises them all. `clients` declares the
requests that each one answers. The package is `aip.actors`, so that a program may have an `actors.py` of its own.
"""

import importlib
import sys

if __name__ != "aip.actors":  # The checkout is on the path, and a program uses the former name.
    sys.modules[__name__] = importlib.import_module("aip.actors")
