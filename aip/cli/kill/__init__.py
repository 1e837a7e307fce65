"""`aip kill`: the kill switch.

orders.py    aip kill TARGET, status, drill
reset.py     aip kill reset, which lowers or revokes a kill order with the signatures of several operators
watch.py     aip kill watch
"""

import click

from ..framework.command import CommandGroup, Commands

RAISE = "raise"


class KillGroup(CommandGroup):
    """Runs `raise` unless the first word is the name of a command, so that `aip kill TARGET` works."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args or args[0] not in (*self.commands, *ctx.help_option_names):
            args = [RAISE, *args]
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["[TARGET | COMMAND] [OPTIONS]"]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.commands[RAISE].format_options(ctx, formatter)
        self.format_commands(ctx, formatter)


COMMANDS = {
    "raise": "orders:raise_order",
    "status": "orders:status",
    "drill": "orders:drill",
    "reset": "reset:reset",
    "watch": "watch:watch",
}


@click.group(
    "kill",
    cls=KillGroup,
    commands=Commands(__name__, COMMANDS),
    examples="""
    aip kill greeter/ada --reason "sends nonsense"
    aip kill run/last --level pause
    aip kill plan:release-gate
    aip kill tenant:acme --level throttle --rate 2
    aip kill --all --reason "stop everything"
    aip kill --all --local
    aip kill --lift --all
    aip kill --list
    aip kill status
    aip kill watch
    """,
)
def kill() -> None:
    """Stop agents, runs, plans, tenants, nodes or the whole platform, now.

    TARGET is an agent (greeter/ada), a type of agents (greeter), run/ID, plan:NAME, pool:ID, tenant:NAME, capability:NAME or
    node:NAME.

    From the moment this returns, no message to, from or on behalf of the target is delivered and none of its effects starts,
    until the kill order is revoked. There is no confirmation, since an emergency stop must not wait. Processes that do not
    respond and effects whose outcome is unknown are listed. If nothing has that name, similar names are printed.
    """
