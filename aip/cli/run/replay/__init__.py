"""`aip run replay`: replays a run from its journal, or one attempt of a task in this process.

    RUN                 applies and prints each journal event, and verifies the stored state (`journal.py`)
    RUN/TASK[/UNIT]     calls the task's agent again with the recorded arguments (`attempt.py`)

`aip --help` imports only `command.py`. The other modules are imported when they are used.
"""

from .command import replay

__all__ = ["replay"]
