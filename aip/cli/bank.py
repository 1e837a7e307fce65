"""`aip bank`: manages the accounts that record payments between projects (docs/advanced.md)."""

from __future__ import annotations

import click

from ..errors import AIPError, UsageError
from .framework import text
from .framework.arguments import DOLLARS, TIME
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session, current_session, person

OWNER = "outside:owner"


def _money(title: str, name: str = "usd_micro") -> Column:
    return Column(title, lambda row: text.amount("usd_micro", row[name]), right=True)


ACCOUNTS = (
    Column("ACCOUNT", lambda row: row["account"]),
    _money("BALANCE"),
    _money("HELD", "held"),
    _money("CREDIT", "credit"),
)
LINES = (
    Column("DAY", lambda row: row["day"]),
    Column("WITH", lambda row: row["account"]),
    Column("FOR", lambda row: row["purpose"]),
    Column("PAYMENTS", lambda row: row["count"], right=True),
    _money("AMOUNT"),
)
DOUBTS = (
    Column("SINCE", lambda row: text.moment(row["at"])),
    Column("SETTLEMENT", lambda row: row["id"]),
    Column("OFFER", lambda row: row["offer"]),
    Column("PAYER", lambda row: row["payer"]),
    _money("AMOUNT"),
    Column("LAST ANSWER", lambda row: row["word"]),
)


class NotBalanced(AIPError):
    """The balances of the bank's accounts do not add up."""

    code = "bank.not_balanced"
    default_hint = "restore AIP_HOME/state/bank from a backup"


@click.group(
    "bank",
    cls=CommandGroup,
    examples="""
    aip bank deposit acme 50
    aip bank transfer acme beta 12.50 --for "translations in March"
    aip bank statement beta
    """,
)
def bank() -> None:
    """Keep accounts between projects: deposit, withdraw, transfer, credit, statement, doubts, check.

    Budgets and quotas limit what a project may spend. The bank records what it has paid to others, to the micro-dollar.
    """


@bank.command("accounts", examples="aip bank accounts -o json")
def accounts(session: Session) -> None:
    """List accounts with their balances, in dollars."""
    with session.local_platform() as platform:
        rows = platform.get(platform.bank.accounts())
    show_rows(session, rows, ACCOUNTS, nothing="no accounts")


ID = click.option("--id", default="", help="An id of your own: the same id is the same payment.")


@bank.command("deposit", examples="aip bank deposit acme 50")
@click.argument("project")
@click.argument("amount", type=DOLLARS)
@ID
def deposit(project: str, amount: int, id: str) -> None:
    """Add money to the account of a project."""
    _transfer(OWNER, _account(project), amount, "deposit", id)


@bank.command("withdraw", examples="aip bank withdraw acme 20")
@click.argument("project")
@click.argument("amount", type=DOLLARS)
@ID
def withdraw(project: str, amount: int, id: str) -> None:
    """Take money out of the account of a project."""
    _transfer(_account(project), OWNER, amount, "withdrawal", id)


@bank.command("transfer", examples='aip bank transfer acme beta 12.50 --for "translations in March"')
@click.argument("payer")
@click.argument("payee")
@click.argument("amount", type=DOLLARS)
@click.option("--for", "purpose", default="", help="What it is for, on both statements.")
@ID
def transfer(payer: str, payee: str, amount: int, purpose: str, id: str) -> None:
    """Pay from one project to another."""
    _transfer(_account(payer), _account(payee), amount, purpose, id)


@bank.command("credit", examples="aip bank credit acme 100")
@click.argument("project")
@click.argument("amount", type=DOLLARS)
def credit(session: Session, project: str, amount: int) -> None:
    """Set a project's credit limit: how far its account may go below 0."""
    account = _account(project)
    with session.started_local_platform() as platform:
        balance = platform.get(platform.bank.allow(account, amount, person()))
    _show_balance(session, balance)


@bank.command(
    "statement",
    examples="""
    aip bank statement acme
    aip bank statement acme --since 2026-12-01 -o json
    """,
)
@click.argument("project", default="")
@click.option("--since", type=TIME, default=0.0, help="The first day (default: all).")
@click.option("--until", type=TIME, default=0.0, help="The last day.")
def statement(session: Session, project: str, since: float, until: float) -> None:
    """Show what a project has paid and received, by day (UTC), account and purpose."""
    with session.platform() as platform:
        report = platform.statement(project, since, until)

    def render() -> None:
        show_rows(session, report["lines"], LINES, nothing="no payments")
        _show_balance(session, report)

    show_value(session, report, render)


@bank.command(
    "doubts",
    examples="""
    aip bank doubts
    aip bank doubts x402-5f0c7a31b2d94e68a0c3f1127d5be904.1 --paid
    """,
)
@click.argument("settlement", default="")
@click.option(
    "--paid/--unpaid",
    "is_paid",
    default=None,
    help="Resolve a settlement in doubt, after checking the payer's address on the chain.",
)
def doubts(session: Session, settlement: str, is_paid: bool | None) -> None:
    """List the payments of anonymous clients that are not confirmed yet, and ask the x402 payment service about them again."""
    if bool(settlement) != (is_paid is not None):
        raise UsageError(
            "SETTLEMENT needs --paid or --unpaid, and those options need a SETTLEMENT",
            hint="to confirm a payment: aip bank doubts SETTLEMENT --paid",
        )
    with session.local_platform() as platform:
        if is_paid is not None:
            platform.get(platform.bank.decide(settlement, is_paid, person()))
        rows = platform.get(platform.bank.doubts())
    show_rows(session, rows, DOUBTS, nothing="no settlement is in doubt")


@bank.command("check", examples="aip bank check")
def check(session: Session) -> None:
    """Read the bank's records from disk, and check that all account balances add up to 0."""
    with session.local_platform() as platform:
        result = platform.get(platform.bank.check())
    if result["problems"]:
        raise NotBalanced("; ".join(result["problems"]))
    show_value(session, result, lambda: session.say(f"{result['accounts']} accounts add up to 0"))


def _account(project: str) -> str:
    from ..economy.bank import account_of
    from ..economy.slots import SLOTS
    from ..governance.projects import ProjectStore

    if project.startswith(SLOTS):
        # This is already the name of an account, not of a project. Such an account collects the fees that runs pay for using
        # one kind of node.
        return project
    return account_of(ProjectStore(current_session().home).page().project(project).name)


def _transfer(source: str, target: str, usd_micro: int, purpose: str, id: str) -> None:
    session = current_session()
    with session.started_local_platform() as platform:
        balance = platform.transfer(source, target, usd_micro, purpose, id)
    _show_balance(session, balance)


def _show_balance(session: Session, balance: Json) -> None:
    line = f"{balance['account']} has {text.amount('usd_micro', balance['usd_micro'])}"
    if balance["held"]:
        line += f", of which {text.amount('usd_micro', balance['held'])} are reserved for calls in progress"
    show_value(session, balance, lambda: session.write(line))
