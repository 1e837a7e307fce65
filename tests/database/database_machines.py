"""Workers of a small shop on machines of their own, which share nothing but a database and the bank's ledger."""

import os
import signal
import subprocess
import time
from pathlib import Path

import psycopg
from warm_python import WARM_PYTHON

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  till: {use: "till:Till"}
"""
TILL = """
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass

import aip
from edition import NAME

def pay(invoice: int) -> str:
    with open(os.environ["LEDGER"], "a") as ledger:
        print(invoice, file=ledger)
    return f"paid {invoice}"

class Till(aip.Agent):
    @dataclass
    class State:
        count: int = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    @aip.capability
    def edition(self) -> str:
        return NAME

    @aip.capability
    def pid(self) -> int:
        return os.getpid()

    @aip.capability
    async def add(self, ctx: aip.Context) -> int:
        return await ctx.update(Till.State.add)

    @aip.capability
    async def spell(self, word: str) -> AsyncIterator[str]:
        for letter in word:
            yield letter

    @aip.capability(durable=True)
    async def pay(self, ctx: aip.Context, invoice: int) -> str:
        return await ctx.effect("pay", pay, invoice, key=f"invoice-{invoice}")

    @aip.capability(effect=True)
    def refund_now(self, invoice: int) -> str:
        return pay(invoice)

    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def refund(self, invoice: int) -> str:
        return pay(invoice)
"""
# The worker evaluates each line of its input, and prints the value or the error.
WORKER = """
import logging, os, sys
import aip

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")

def call(capability, **arguments):
    return platform.call("shop.till/a", capability, arguments, timeout_s=120)

exec(sys.argv[1])
print("ready", flush=True)
while line := sys.stdin.readline():
    try:
        print(repr(eval(line)).strip("'"), flush=True)
    except aip.AIPError as error:
        print(f"{type(error).__name__}: {error} ({error.hint})".replace("\\n", " "), flush=True)
"""
EMBED = "platform = (embedded := aip.embed('plan.yaml')).open()"


def until(condition):
    while not (value := condition()):
        time.sleep(0.05)
    return value


class Worker:
    def __init__(self, code: Path, environment: dict[str, str], program: str, log: Path) -> None:
        self.home, self._log = Path(environment["AIP_HOME"]), log
        with log.open("w") as errors:
            self.process = subprocess.Popen(
                [WARM_PYTHON, "-B", "worker.py", program],
                cwd=code,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )

    def ready(self) -> Worker:
        assert self.process.stdout.readline() == "ready\n", self.log
        return self

    def ask(self, expression: str) -> str:
        print(expression, file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        assert answer, self.log
        return answer.strip()

    @property
    def holds(self) -> bool:
        return self.ask("call('pid') == os.getpid()") == "True"

    @property
    def log(self) -> str:
        return self._log.read_text()

    def signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def stop(self) -> None:
        self.process.stdin.close()
        assert self.process.wait() == 0, self.log

    def kill(self) -> None:
        with self.process:
            self.process.kill()


class Machines:
    def __init__(self, database, folder: Path) -> None:
        self.database, self.folder = database, folder
        self.ledger = folder / "ledger"
        self.ledger.touch()
        self._workers: list[Worker] = []

    def environment(self, machine: str, **more: str) -> dict[str, str]:
        database = self.database
        return {
            # These are a deployment's workers, and no tests.
            **{name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")},
            "AIP_HOME": str(self.folder / machine),
            "AIP_DATABASE_URL": database.url,
            "AIP_DATABASE_KEY": database.key,
            "AIP_DATABASE_SCHEMA": database.schema,
            "LEDGER": str(self.ledger),
            **more,
        }

    def code(self, edition: str = "one", **files: str) -> Path:
        """Write a release of the shop. `files` are further modules, or replace `plan` or `till`."""
        folder = self.folder / f"code-{edition}"
        if not folder.exists():
            folder.mkdir()
            texts = {"plan": PLAN, "till": TILL, "worker": WORKER, "edition": f"NAME = {edition!r}", **files}
            for name, text in texts.items():
                (folder / f"{name}.{'yaml' if name == 'plan' else 'py'}").write_text(text)
        return folder

    def begin(self, machine: str, edition: str = "one", program: str = EMBED, **variables: str) -> Worker:
        log = self.folder / f"{machine}-{len(self._workers)}.log"
        self._workers.append(Worker(self.code(edition), self.environment(machine, **variables), program, log))
        return self._workers[-1]

    def start(self, machine: str, edition: str = "one", program: str = EMBED, **variables: str) -> Worker:
        return self.begin(machine, edition, program, **variables).ready()

    def aip(self, machine: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        command = [WARM_PYTHON, "-m", "aip", *arguments]
        environment = self.environment(machine, **variables)
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def sql(self, statement: str) -> list[tuple]:
        with psycopg.connect(self.database.url, autocommit=True) as connection:
            cursor = connection.execute(statement.replace("{schema}", self.database.schema))
            return cursor.fetchall() if cursor.description else []

    @property
    def paid(self) -> list[int]:
        return [*map(int, self.ledger.read_text().split())]

    def close(self) -> None:
        for worker in self._workers:
            print(f"--- the log of a worker in {worker.home.name}\n{worker.log}")
            worker.kill()
