"""A type checker sees the types of the function that `ctx.step` or `ctx.effect` runs."""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROGRAM = """\
from functools import partial
from typing import assert_type

import aip

def price(order: str, count: int = 1) -> int: return 1
async def pay(order: str, usd: int, *, note: str = "") -> list[str]: return []

async def work(ctx: aip.Context) -> None:
    assert_type(await ctx.step("price", price, "A17"), int)
    assert_type(await ctx.step("price", price, "A17", count=2), int)
    assert_type(await ctx.step("pay", lambda: pay("A17", 5)), list[str])
    assert_type(await ctx.effect("price", price, "A17"), int)
    assert_type(await ctx.effect("pay", pay, "A17", usd=5), list[str])
    assert_type(await ctx.effect("pay", pay, "A17", 5, key="A17", timeout_s=3), list[str])
    assert_type(await ctx.effect("pay", partial(pay, "A17"), 5, idempotent=True), list[str])
    await ctx.effect("pay", pay, order="A17", usd=5, key="A17")
    await ctx.effect("pay", pay, order="A17", usd=5, timeout_s=3)
    await ctx.effect("pay", pay, "A17", usd=5, key="A17")
    await ctx.effect("pay", pay, "A17", 5, note="", key="A17", idempotent=True)
    await ctx.effect("tickets", {"url": "https://example.test"}, key="A17")
    text: str = await ctx.step("price", price, "A17")  # wrong
    other: str = await ctx.effect("price", price, "A17")  # wrong
    await ctx.step("price", price, 17)  # wrong
    await ctx.step("price", price)  # wrong
    await ctx.effect("pay", pay, "A17", "5")  # wrong
    await ctx.effect("pay", pay, "A17", dollars=5)  # wrong
    await ctx.effect("pay", pay, "A17", "5", key="A17")  # wrong
    await ctx.effect("pay", pay, 17, usd=5, key="A17")  # wrong
    await ctx.effect("pay", pay, "A17", "5", idempotent=True)  # wrong
"""


def test_mypy_finds_wrong_arguments_and_results_and_accepts_right_ones(tmp_path):
    (tmp_path / "user.py").write_text(PROGRAM)
    # Only the modules that define the context are read, which takes seconds in place of minutes.
    (tmp_path / "mypy.ini").write_text(
        f"[mypy]\nmypy_path = {ROOT}\nfollow_imports = skip\nfollow_imports_for_stubs = False\n"
        "[mypy-aip,aip.agent,aip.agent.context]\nfollow_imports = silent\n"
    )
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "user.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    reported = {int(line) for line in re.findall(r"^user\.py:(\d+): error", done.stdout, re.MULTILINE)}
    wrong = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
    assert reported == wrong, done.stdout
