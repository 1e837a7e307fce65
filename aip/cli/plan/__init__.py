"""`aip plan`: creates, checks, simulates and publishes plans.

module      commands
check       aip plan check, graph, schema
make        aip plan make
diff        aip plan diff
simulate    aip plan simulate
upgrade     aip plan upgrade
publish     aip plan publish, published, unpublish
"""

import click

from ..framework.command import CommandGroup, Commands

COMMANDS = {
    "make": "make:make",
    "check": "check:check",
    "graph": "check:graph",
    "schema": "check:schema",
    "simulate": "simulate:simulate",
    "diff": "diff:diff",
    "upgrade": "upgrade:upgrade",
    "publish": "publish:publish",
    "published": "publish:published",
    "unpublish": "publish:unpublish",
}


@click.group(
    "plan",
    cls=CommandGroup,
    commands=Commands(__name__, COMMANDS),
    examples="""
    aip plan make "search for 'bees', then summarise each page" -o plan.yaml
    aip plan check plan.yaml
    aip plan simulate plan.yaml
    aip plan publish plan.yaml
    """,
)
def plan() -> None:
    """Make, check and publish plans: make, check, graph, simulate, diff, upgrade, publish."""
