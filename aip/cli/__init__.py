"""The command line `aip`: what a person types, and what a script reads.

Begin with `main.py`, which lists the commands. Each has a module or a folder of its name. `framework` has what they share:
the session with a platform, output formats and exit codes.
"""
