"""`python -m aip`: the same command as the installed script `aip`."""

import sys
from pathlib import Path

# `-m` puts the current folder first on the path, where a `yaml.py` would replace the library in the processes of AIP.
if not sys.flags.safe_path and Path(sys.path[0]).resolve() != Path(__file__).resolve().parents[1]:
    del sys.path[0]

from .cli.main import main

main()
