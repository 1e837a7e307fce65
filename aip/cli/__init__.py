"""The `aip` command line, for interactive use and for scripts.

Begin with `main.py`, which lists the commands. Each command has a module or package of the same name. `framework` contains the
shared parts: the session with a platform, output formats and exit codes.
"""
