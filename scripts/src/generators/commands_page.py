"""Makes docs/reference/commands.md: every command of `aip` with its options, as its own `--help` describes them."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator

import click

from aip.cli.main import aip

HEAD = """\
# Commands

In a checkout the command is `scripts/aip`, installed it is `aip`. `aip COMMAND --help` shows the same with examples.

- Data goes to stdout, everything else to stderr. Every command that reads takes `-o table|json|ndjson`.
- `RUN` is the id of a run, the beginning of one, or `last`; `RUN/TASK` is one of its tasks.
- `-i NAME=VALUE` sets an input: a number, a list or an object as JSON, anything else as text. `-i NAME=@FILE` takes the value
  from a file; `@@` writes an `@`.
- Forms of `kubectl`, `docker` and `gh` work too: `aip ps` and `aip get runs` are `aip run list`, `aip describe run last` is
  `aip run show last`, `aip run plan.yaml` is `aip submit plan.yaml`, `aip help run show` is `aip run show --help`.

## Exit codes

| exit | meaning |
|---|---|
| 0 | ok |
| 1 | the run or the agent failed; with `diff`: there are differences |
| 2 | usage: it cannot be done as typed |
| 3 | the plan is invalid |
| 4 | denied, or awaiting approval |
| 5 | cancelled or killed |
| 6 | out of time or out of budget |
| 7 | the platform is not running, or does not answer |
| 8 | verification failed: stored state is not what was written |
| 70 | a defect of AIP |
| 130 | interrupted by Ctrl-C before any work began |
"""


def page() -> str:
    shared: set[str | None] = {one.name for one in aip.params}
    lines = [HEAD, "## Options of every command", ""]
    lines += _options(click.Context(aip, info_name="aip"), set())
    for title, commands in aip.sections.items():
        lines += ["", f"## {title}"]
        for name in commands:
            lines += _command(click.Context(aip.commands[name], info_name=f"aip {name}"), shared)
    return (
        re.sub(r"\n{3,}", "\n\n", "\n".join(lines))
        .replace("INTEGER RANGE", "N")
        .replace("FLOAT RANGE", "N")
        .rstrip()
        + "\n"
    )


def _command(ctx: click.Context, shared: set[str | None]) -> Iterator[str]:
    """A heading with the usage, the help, the options; then the same for each command of a group."""
    command = ctx.command
    if not isinstance(command, click.Group) or command.invoke_without_command:
        arguments = [
            piece
            for piece in command.collect_usage_pieces(ctx)
            if not piece.startswith(("[OPTIONS]", "COMMAND"))
        ]
        yield from ("", f"### `{' '.join([ctx.info_name or '', *arguments])}`", "")
        for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
            yield from (" ".join(paragraph.split()), "")
        yield from _options(ctx, shared)
    if isinstance(command, click.Group):
        for name, inner in command.commands.items():
            # A hidden command is the default of its group, and is typed without its name.
            typed = ctx.info_name if inner.hidden else f"{ctx.info_name} {name}"
            yield from _command(click.Context(inner, info_name=typed), shared)


def _options(ctx: click.Context, shared: set[str | None]) -> Iterator[str]:
    for one in ctx.command.params:
        record = (
            one.get_help_record(ctx) if isinstance(one, click.Option) and one.name not in shared else None
        )
        if record:
            yield f"- `{record[0]}`: {' '.join(record[1].split())}" if record[1] else f"- `{record[0]}`"
