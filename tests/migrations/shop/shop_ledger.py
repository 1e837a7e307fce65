"""The outside ledger, which takes every payment, also a repeated one."""

import os


def book(line: str) -> str:
    with open(os.environ["SHOP_LEDGER"], "a", encoding="utf-8") as ledger:
        print(line, file=ledger)
    return line
