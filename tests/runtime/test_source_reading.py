"""The readers of source code answer for every `await` of programs that were not written for them."""

from __future__ import annotations

import dis
import importlib.util
import itertools
from pathlib import Path
from types import CodeType

import pytest

from aip.runtime.inference import repeats, source


def functions(code: CodeType):
    yield code
    for one in code.co_consts:
        if isinstance(one, CodeType):
            yield from functions(one)


@pytest.mark.parametrize("package", ["asyncio", "httpx", "starlette"])
def test_each_await_of_a_library_is_found_and_read(package: str, thorough: bool) -> None:
    found = 0
    for path in sorted(Path(importlib.util.find_spec(package).origin).parent.rglob("*.py"))[
        :: 1 if thorough else 3
    ]:
        for code in functions(compile(path.read_text(), str(path), "exec")):
            awaits = [one.offset for one in dis.get_instructions(code) if one.opname == "SEND"]
            for offset in awaits:
                found += 1
                assert source.path_to(code, offset), f"{path}: {code.co_qualname}"
                assert set(source.site_of(code, str(path), offset).live) <= {
                    *code.co_varnames,
                    *code.co_cellvars,
                }
                (
                    source.reads_map(code, str(path), offset),
                    source.tested(code, offset),
                    source.stored_names(code),
                )
            for before, now, has_failed in itertools.product(awaits[:6], awaits[:6], (False, True)):
                between = repeats.Between(has_failed, pause=False, period=False, answer=False, lapse=False)
                verdict = repeats._judge(code, str(path), before, now, between, frozenset(), frozenset())
                assert verdict in ("again", "retry", "unknown")
    assert found
