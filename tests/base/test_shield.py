"""Shielded work outlasts its waiter, and its error is logged only if no task handles it."""

import asyncio
import gc

import pytest

from aip.base.shield import shield


@pytest.mark.parametrize("is_handled", [True, False])
async def test_an_error_after_a_cancellation_is_logged_only_if_no_task_handles_it(is_handled: bool) -> None:
    loop, logged = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: logged.append(context["exception"].args))
    work = loop.create_future()
    shield(work).cancel()
    await asyncio.sleep(0)
    work.set_exception(OSError("late"))
    await asyncio.sleep(0)
    if is_handled:
        assert work.exception()
    del work
    gc.collect()
    assert logged == ([] if is_handled else [("late",)])


async def test_the_waiter_gets_the_result_the_error_or_the_cancellation_of_the_work() -> None:
    works = [asyncio.get_running_loop().create_future() for _ in range(3)]
    outcomes = asyncio.gather(*map(shield, works), return_exceptions=True)
    works[0].set_result(1)
    works[1].set_exception(OSError())
    works[2].cancel()
    assert list(map(type, await outcomes)) == [int, OSError, asyncio.CancelledError]
