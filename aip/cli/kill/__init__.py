"""`aip kill`: the kill switch.

module       commands
orders.py    aip kill TARGET, status, drill
reset.py     aip kill reset, which lowers or revokes a kill order with the signatures of several operators
watch.py     aip kill watch
"""

import click

from ..framework.command import CommandGroup, Commands

RAISE = "raise"


class KillGroup(CommandGroup):
    """A command group that defaults to its subcommand `raise`, so that `aip kill TARGET` issues a kill order."""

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

    Once this command returns, the target's effects cannot start. Messages to, from or on behalf of the target are not
    delivered. This lasts until the kill order is revoked.

    The command asks for no confirmation, since an emergency stop must not wait. It lists unresponsive processes, and effects
    with an unknown outcome. If TARGET matches nothing, the command prints similar names.
    """
