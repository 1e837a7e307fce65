"""`aip run`, and the commands that act on runs.

module     commands
show       aip run list, show, events, files; aip logs
control    aip cancel, pause, resume, retry
approve    aip approve
items      aip run items, export
indexing   aip run documents
diff       aip run diff
remove     aip run rm
trace      aip run trace
replay     aip run replay

Three modules have no commands. `follow` follows a run for `aip submit`. `view` parses a run's JSON into typed values, and
`screen` draws those values.
"""

import click

from ..framework.command import CommandGroup, Commands

COMMANDS = {
    "list": "show:list_runs",
    "show": "show:show",
    "events": "show:events",
    "files": "show:files",
    "items": "items:items",
    "export": "items:export",
    "documents": "indexing:documents",
    "trace": "trace:trace",
    "diff": "diff:diff",
    "replay": "replay.command:replay",
    "rm": "remove:rm",
}


@click.group(
    "run",
    cls=CommandGroup,
    commands=Commands(__name__, COMMANDS),
    examples="""
    aip run list
    aip run show last
    """,
)
def run() -> None:
    """Inspect and remove runs: list, show, events, files, items, export, documents, trace, diff, replay, rm.

    RUN is a run id, a prefix of an id, or `last`.
    """
