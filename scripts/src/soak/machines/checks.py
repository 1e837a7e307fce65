"""Runs the seeds, and then compares what the shop has acknowledged with what was seen outside of it."""

from __future__ import annotations

import compileall
import json
import math
import re
import shutil
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path

import click
from acceptance.main import run_check
from acceptance.user import Failed

from ..load import expect_none
from ..payables import lost_work, wrong_payments
from ..vendor import Vendor
from .faults import HEALED_WITHIN_S, Shop
from .network import BACK, FRONT, ROOT, hub, isolate
from .outside import Balancer, Bank, running
from .partial import PartialFailures
from .people import Count, Order, People, Unanswered
from .postgres import NO_SERVER, find_initdb, serving

_VERIFY = """
import aip, subprocess, sys
with aip.embed("plan.yaml"):
    sys.exit(subprocess.call([sys.executable, "-m", "aip", "audit", "verify"]))"""
_SIZES = """
SELECT relname, pg_total_relation_size(oid) FROM pg_class WHERE relnamespace = 'aip'::regnamespace AND relkind = 'r' ORDER BY 1"""


def wrong_counts(counts: Sequence[Count]) -> Iterator[str]:
    """Yield the steps of the counter that were forgotten: each must exceed all that were acknowledged before its request."""
    yield from (
        f"{value} was acknowledged twice"
        for value, n in Counter(count.value for count in counts).items()
        if n > 1
    )
    answered, highest = sorted(counts, key=lambda one: one.answered_s, reverse=True), 0
    for count in sorted(counts):
        while answered[-1].answered_s < count.sent_s:
            highest = max(highest, answered.pop().value)
        if count.value < highest:
            yield f"{count.holder} counted {count.value} after {highest}"


def late_answers(counts: Sequence[Count], terms: Sequence[tuple[float, str]]) -> Iterator[str]:
    """Yield the answers of workers that held the lease at no time between request and answer. A term is its start and holder."""
    ends_s = [*(began_s for began_s, _ in terms[1:]), math.inf]
    for count in counts:
        if not any(
            holder == count.holder and began_s <= count.answered_s and count.sent_s <= ended_s
            for (began_s, holder), ended_s in zip(terms, ends_s, strict=True)
        ):
            yield f"{count.holder} acknowledged {count.value} without the lease"


def wrong_turns(order: Order, turns: Sequence[dict[str, str]]) -> Iterator[str]:
    """Yield the differences between a conversation's turns and those that its customer was told of."""
    if [(turn["turn"], turn["prompt"].partition("\n")[0]) for turn in turns] != [*order.turns.items()]:
        yield f"{order.name} has the turns {[turn['prompt'] for turn in turns]}, not {[*order.turns.values()]}"
    for turn in turns:
        if turn["state"] != "done":
            yield f"a turn of {order.name} is {turn['state']}: {turn['error']}"
        elif order.answers.get(turn["turn"], turn["answer"]) != turn["answer"]:
            yield f"a turn of {order.name} has another answer than its customer has read"


def each_acknowledged_turn_is_in_its_conversation(shop: Shop) -> str:
    chats = [order for order in shop.people.orders.values() if order.turns]
    faults: list[str] = []
    for order in chats:
        try:
            view = shop.people.ask("conversation", user=order.customer, conversation=order.conversation)
            faults += wrong_turns(order, view["turns"])
            links = re.findall(r"aip-file:[^)]+", view["turns"][0]["prompt"])
            files = [shop.people.ask("download", user=order.customer, link=link) for link in links]
            faults += [f"{order.name} has lost its file"] if "".join(files) != order.attachment else []
        except Unanswered as error:
            faults.append(f"{order.name}: {error}")
    expect_none(faults)
    return f"{sum(len(order.turns) for order in chats)} turns"


def each_acknowledged_order_is_paid(shop: Shop) -> str:
    orders = shop.people.orders.values()
    expect_none(lost_work(orders, shop.bank.payments))
    approved = sum(order.decided_s is not None and not order.is_denied for order in orders)
    return f"{len(orders)} orders, {approved} approved, {sum(order.was_in_doubt for order in orders)} after a doubt"


def nothing_is_paid_twice_or_unapproved(shop: Shop) -> str:
    expect_none(wrong_payments(shop.people.orders.values(), shop.bank.payments))
    return f"{len(shop.bank.payments)} payments"


def no_acknowledged_state_is_lost(shop: Shop) -> str:
    expect_none(wrong_counts([*shop.people.counts]))
    return f"{len(shop.people.counts)} steps"


def a_replaced_holder_acknowledges_nothing(shop: Shop) -> str:
    counts, terms = [*shop.people.counts], shop.sql("SELECT began_s, holder FROM terms ORDER BY 1")
    expect_none(late_answers(counts, terms))
    return f"{len(terms)} terms"


def no_request_hangs_or_fails_for_good(shop: Shop) -> str:
    expect_none([*(f"no answer to {request}" for request in shop.people.hung), *shop.people.wrong])
    return f"the longest took {shop.people.longest_s:.0f} s; repeated: {dict(shop.people.errors)}"


def all_workers_serve_the_newest_release(shop: Shop) -> str:
    shop.await_service()
    return f"release {shop.release}, after {len(shop.machines)} machines"


def the_audit_log_verifies_on_a_new_machine(shop: Shop) -> str:
    machine = shop.machine(["-c", _VERIFY])
    shop.await_exit(machine)
    said = machine.log.read_text(encoding="utf-8").strip()
    if machine.process.returncode:
        raise Failed(said)
    return said.splitlines()[0]


CHECKS: tuple[Callable[[Shop], str], ...] = (
    each_acknowledged_turn_is_in_its_conversation,
    each_acknowledged_order_is_paid,
    nothing_is_paid_twice_or_unapproved,
    no_acknowledged_state_is_lost,
    a_replaced_holder_acknowledges_nothing,
    no_request_hangs_or_fails_for_good,
    all_workers_serve_the_newest_release,
    the_audit_log_verifies_on_a_new_machine,
)


@contextmanager
def _open_shop(
    only: Sequence[str], rate: float, is_mutant: bool, keep: bool
) -> Iterator[tuple[Shop, PartialFailures]]:
    if (initdb := find_initdb()) is None:
        raise Failed(NO_SERVER)
    for package in (
        "aip",
        "actors",
    ):  # The machines cannot store bytecode, so each would compile the source again.
        compileall.compile_dir(ROOT / package, quiet=2)
    with ExitStack() as stack:
        folder, host = Path(tempfile.mkdtemp(prefix="aip-soak-")), hub(FRONT)
        if keep:
            stack.callback(click.echo, f"the machines' logs are left in {folder}")
        else:
            stack.callback(shutil.rmtree, folder)
        server = stack.enter_context(serving(initdb, hub(BACK), syncs=True))
        stack.callback(lambda: (folder / "postgres.log").write_bytes(b"".join(server.log)))
        bank, balancer = (
            stack.enter_context(running(Bank(host))),
            stack.enter_context(running(Balancer(host))),
        )
        model = stack.enter_context(running(Vendor(f"{host}:{bank.server_address[1]}", host)))
        people = People((host, balancer.server_address[1]), bank, rate)
        variables = {"SOAK_MUTANT": "1"} if is_mutant else {}
        model_url = f"http://{host}:{model.server_port}/v1"
        shop = Shop(folder, server, bank, balancer, people, model_url, variables, _say)
        failures = PartialFailures(shop, only, stack)
        stack.callback(shop.close)
        stack.callback(people.abandon)
        shop.open()
        yield shop, failures


def _say(text: str) -> None:
    click.echo(f"{time.strftime('%H:%M:%S')}  {text}")


def _finish_orders(shop: Shop) -> str:
    # An order that has got a wrong answer may never end.
    people, patient_until_s = shop.people, time.monotonic() + HEALED_WITHIN_S / 3

    def have_ended() -> bool:
        people.resolve_doubts()
        if people.wrong and time.monotonic() > patient_until_s:
            return True
        return all(order.ended_s for order in people.orders.values())

    people.stop_ordering()
    shop.until(have_ended, "orders are open")
    return ""


def _run(shop: Shop, seeds: range, only: Sequence[str], failures: PartialFailures) -> dict[str, bool]:
    """Return the result of each seed and check. A seed after which the shop does not heal is the last."""

    def heals(seed: int) -> str:
        shop.run_seed(seed, only, failures.steps)
        wrong = shop.people.wrong
        return f"{len(shop.people.orders)} orders so far" + (
            f"; {len(wrong)} wrong answers, last {wrong[-1]}" if wrong else ""
        )

    shop.people.start()
    passed = failures.passed
    for seed in seeds:
        passed[f"seed {seed}"] = run_check(f"seed {seed}", heals, seed)
        if not passed[f"seed {seed}"]:
            break
    passed["all orders end"] = run_check("all orders end", _finish_orders, shop)
    if len(seeds) > 1 and all(passed.values()):
        shop.lose_all()
    return passed | {
        check.__name__.replace("_", " "): run_check(check.__name__, check, shop) for check in CHECKS
    }


def prove(
    seeds: range, only: Sequence[str], rate: float, *, as_json: bool, is_mutant: bool, keep: bool
) -> list[bool]:
    is_isolated = isolate()
    with (
        redirect_stdout(sys.stderr if as_json else sys.stdout),
        _open_shop(only, rate, is_mutant, keep) as (shop, failures),
    ):
        if not is_isolated:
            click.echo(
                "namespaces need root on Linux, so the workers are plain processes, and are frozen in place of cuts"
            )
        passed = _run(shop, seeds, only, failures)
        sizes = dict(shop.sql(_SIZES))
        for cause, times_s in shop.pauses_s.items():
            click.echo(
                f"after {cause}: {statistics.median(times_s):.1f} s in the median, "
                f"from {min(times_s):.1f} to {max(times_s):.1f} s, {len(times_s)} times"
            )
        click.echo(f"tables: {', '.join(f'{name} {size / 2**20:.2f} MiB' for name, size in sizes.items())}")
    if as_json:
        row = {
            "seeds": len(seeds),
            "first_seed": seeds.start,
            "namespaces": is_isolated,
            "orders": len(shop.people.orders),
            "faults": shop.faults,
            "skipped": failures.skipped,
            "failed": [name for name, has_passed in passed.items() if not has_passed],
            "pauses_s": {
                cause: [round(time_s, 2) for time_s in times_s] for cause, times_s in shop.pauses_s.items()
            },
            "table_bytes": sizes,
        }
        click.echo(json.dumps(row))
    return [*passed.values()]
