"""`python -m aip`: the same command as the installed script `aip`."""

import sys
from pathlib import Path

# `-m` puts the current folder first on `sys.path`, where a user's `yaml.py` would shadow the library in AIP's processes.
if not sys.flags.safe_path and Path(sys.path[0]).resolve() != Path(__file__).resolve().parents[1]:
    del sys.path[0]

from .cli.main import main

main()
