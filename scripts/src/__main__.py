"""Runs a module of this folder as a program: `python scripts/src soak.main ARGUMENT…`.

Python puts this folder first on its path, so the packages here can import each other. PYTHONPATH would do that too, but every
process of the platform under test would inherit it.
"""

import runpy
import sys

if __name__ == "__main__":
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
