"""Finds those of AIP's classes that stored data names by an earlier module.

Pools and plans name agent classes as `module:Class`. Transcripts and states name the classes of values and exceptions likewise.
"""

# The present module of each module that a release has stored.
MOVED = {
    # Agent classes.
    "actors.sandboxed": "aip.actors.sandboxed",
    "aip.actors.cell.rehearsal.sandbox": "aip.actors.cell.rehearsal.confinement",
    "aip.workspace.agent": "aip.compute.workspace.agent",
    # Exceptions that a step can record and that have no error code.
    "aip.adapters.turn_limits": "aip.adapters.calls.turn_limits",
    "aip.adapters.turn_loop": "aip.adapters.calls.turn_loop",
    "aip.formats.json_schema": "aip.base.formats.json_schema",
    "aip.formats.pattern": "aip.base.formats.pattern",
    "aip.formats.text_file": "aip.base.formats.text_file",
    "aip.json_schema": "aip.base.formats.json_schema",
    "aip.pattern": "aip.base.formats.pattern",
    "aip.text_file": "aip.base.formats.text_file",
}


def current(path: str) -> str:
    """Return the present path of a class that is given as `module:Class`."""
    module, colon, name = path.partition(":")
    return MOVED.get(module, module) + colon + name
