"""`aip audit`: reads, verifies, exports and trims the audit log.

module       contents
query        aip audit tail, query, trace
verify       aip audit verify, key, witness, root
export       aip audit export, verify-export, prove, receipt, report
retention    aip audit erase, retain
log          the options and files that these commands share
"""

import click

from ..framework.command import CommandGroup, Commands

COMMANDS = {
    "tail": "query:tail",
    "query": "query:query",
    "trace": "query:trace",
    "verify": "verify:verify",
    "key": "verify:key",
    "witness": "verify:witness",
    "root": "verify:root",
    "export": "export:export",
    "verify-export": "export:verify_export",
    "prove": "export:prove",
    "receipt": "export:receipt",
    "report": "export:report",
    "erase": "retention:erase",
    "retain": "retention:retain",
}


@click.group(
    "audit",
    cls=CommandGroup,
    commands=Commands(__name__, COMMANDS),
    examples="""
    aip audit tail -f
    aip audit query --refused --since 24h
    aip audit verify --trust audit.vkey
    """,
)
def audit() -> None:
    """Read the audit log, verify it and export it: tail, query, verify, export, report."""
