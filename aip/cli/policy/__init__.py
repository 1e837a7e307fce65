"""`aip policy`: manages the policies that allow or deny actions.

module     commands
check      aip policy test, check, explain
diff       aip policy diff
draft      aip policy draft
rollout    aip policy build, key, sign, reload, rollback, show
serve      aip policy serve
"""

import click

from ..framework.command import CommandGroup, Commands

COMMANDS = {
    "test": "check:test",
    "draft": "draft:draft",
    "check": "check:check",
    "explain": "check:explain",
    "diff": "diff:diff",
    "build": "rollout:build",
    "key": "rollout:key",
    "sign": "rollout:sign",
    "reload": "rollout:reload",
    "rollback": "rollout:rollback",
    "show": "rollout:show",
    "serve": "serve:serve",
}


@click.group(
    "policy",
    cls=CommandGroup,
    commands=Commands(__name__, COMMANDS),
    examples="""
    aip policy show
    aip policy draft plan.yaml
    aip policy check policies
    aip policy explain input.json
    aip policy reload policies
    """,
)
def policy() -> None:
    """Manage the policies that allow or deny actions: draft, check, explain, diff, sign, reload, rollback, show."""
