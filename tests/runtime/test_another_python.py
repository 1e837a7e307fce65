"""Work under aip/v1 records digests of bytecode, and must go on when another Python compiles the same source."""

import pytest
from replay_kit import attempt, book, desks, note, wait

from aip.errors import InputNeeded
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.inference import fingerprints, values

RECORDED_UNDER_3_11 = {
    "lambda: note('a', 5)": "2a18e6599c7eb7bd",
    "lambda: note('a', 7)": "07f8c9a15779a352",
    "lambda: note(book[1:3], 900, 1.0, True)": "8458d75871e30424",
    "lambda: note('a', usd=5)": "919d95c96a8d210e",
}


def change_the_compiler(monkeypatch):
    code_digest, code_name = values._code_digest, fingerprints._code_name
    monkeypatch.setattr(values, "_code_digest", lambda code: code_digest(code)[::-1])
    monkeypatch.setattr(fingerprints, "_code_name", lambda code: code_name(code) + " compiled anew")


async def once(ctx):
    await ctx.effect("pay", lambda: note("a"))
    await wait(ctx)
    await ctx.effect("mail", lambda: note("b"))


async def in_a_loop(ctx):
    for order in "ab":
        await ctx.effect("pay", lambda: note(order))  # noqa: B023
        if order == "a":
            await wait(ctx)


async def for_other_items(ctx):
    for order in "b" if book else "ab":
        await ctx.effect("pay", lambda: note(order))  # noqa: B023
        await wait(ctx)


async def finish_under_another_python(program, monkeypatch):
    async with desks() as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        change_the_compiler(monkeypatch)
        p.answers["go"] = True
        await attempt(p, program)


@pytest.mark.parametrize("program", [once, in_a_loop])
async def test_waiting_work_finishes_and_repeats_nothing(program, monkeypatch):
    await finish_under_another_python(program, monkeypatch)
    assert book == ["a", "b"]


async def test_another_item_does_not_take_the_record_of_the_first(monkeypatch):
    with pytest.raises(StepsDiverged):
        await finish_under_another_python(for_other_items, monkeypatch)
    assert book == ["a"]


@pytest.mark.parametrize(("source", "recorded"), RECORDED_UNDER_3_11.items())
def test_a_function_has_the_fingerprint_that_was_recorded(source, recorded):
    assert fingerprints.fingerprint(eval(source))[:8].hex() == recorded


def test_a_number_that_is_too_long_to_print_has_a_fingerprint():
    small, large = (eval(f"lambda: note(0x{digit * 5_000})") for digit in "12")
    assert fingerprints.fingerprint(small) != fingerprints.fingerprint(large)
