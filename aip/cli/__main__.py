"""Runs the `aip` command as `python -m aip.cli`, which needs no installed script."""

from .main import main

main()
