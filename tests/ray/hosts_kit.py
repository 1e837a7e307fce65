"""Starts and kills a platform in each of its forms. As a program, this module is one worker of an application that embeds it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import aip
from aip.actors.launch import launcher
from aip.actors.records.processes import process_costs
from aip.actors.records.running import find
from aip.governance.policy import rollout
from aip.storage.settings import Home


class Application:
    """A worker in a process of its own, which evaluates Python expressions for the test."""

    def __init__(self, home: Home, plan: Path) -> None:
        self.home, self.plan = home, plan
        self.process: Any = None

    def start(self) -> Application:
        from warm_python import WARM_PYTHON  # A cold worker also runs this module, and cannot import it.

        command = [WARM_PYTHON, "-P", __file__, str(self.home.root), str(self.plan)]
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, cwd=self.plan.parent, text=True, **pipes)
        assert self.evaluate("'ray' in sys.modules") is False
        return self

    def evaluate(self, expression: str) -> Any:
        print(expression, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def kill_process(self, name: str) -> None:
        """End one of the platform's processes, as its supervisor would."""
        assert self.evaluate(f"EMBEDDED[platform.record.platform_id].kill_unadopted({name!r})")

    def stop(self) -> None:
        self.process.stdin.close()
        assert self.process.wait() == 0

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()


class InDatabase(Application):
    """A worker whose state is in PostgreSQL. Each start is on a new machine, and each end deletes its disk.

    `home` is the test's own folder, which follows the holder as that of any other machine does, and never holds.
    """

    settings = ""  # The aip.yaml with which each machine starts, if any.

    def __init__(self, stack: ExitStack, home: Home, plan: Path) -> None:
        from aip.actors.database.attachment import Attachment
        from aip.actors.launch.ray_head import temp_root
        from aip.client.worker_roster import Roster
        from aip.consensus.postgres.database import Database

        super().__init__(home, plan)
        self._own, self._database, self._looking = home, Database.find(), threading.Lock()
        if rollout.folder(home).exists():
            subprocess.run(
                [sys.executable, "-m", "aip", "--home", home.root, "database", "import"], check=True
            )
        self._attachment = stack.enter_context(
            closing(Attachment(home, self._database, temp_root(), Roster(home)))
        )
        self._attachment.load(may_create=True)
        is_over = threading.Event()

        def follow() -> None:
            while not is_over.wait(0.2):
                self._look()

        (thread := threading.Thread(target=follow, daemon=True)).start()
        stack.callback(thread.join)
        stack.callback(is_over.set)

    def _look(self) -> bool:
        with self._looking:
            return self._attachment.look()

    def start(self) -> InDatabase:
        from ray_kit import until

        self.home = Home(Path(tempfile.mkdtemp(prefix="aip-test-")))
        if self.settings:
            (self.home.root / "aip.yaml").write_text(self.settings)
        super().start()
        until(lambda: find(self._own))
        return self

    def stop(self) -> None:
        super().stop()
        self.kill()

    def kill(self) -> None:
        """Also end the lease, which would last for ten more seconds."""
        import psycopg
        from ray_kit import until

        super().kill()
        if self.home != self._own:
            launcher.stop(self.home, drain_s=None)
            shutil.rmtree(self.home.root)
            self.home = self._own
            with psycopg.connect(self._database.url) as connection:
                connection.execute("UPDATE aip.lease SET expires = NULL")
            until(self._look)


@contextmanager
def hosting(form: str, home: Home, plan: Path) -> Iterator[Any]:
    """Yield a host of the form `embedded`, `ray` or `database`, and kill it at the end."""
    with ExitStack() as stack:
        if form == "database":
            from postgres_server import address, postgres_server

            url = address(stack.enter_context(postgres_server()))
            stack.enter_context(
                mock.patch.dict(os.environ, AIP_DATABASE_URL=url, AIP_DATABASE_KEY=os.urandom(32).hex())
            )
        host = {"embedded": Application, "ray": OnRay, "database": partial(InDatabase, stack)}[form](
            home, plan
        )
        stack.callback(host.kill)
        yield host


class OnRay:
    def __init__(self, home: Home, plan: Path) -> None:
        self.home, self.plan = home, plan

    def start(self) -> OnRay:
        with aip.connect(self.home, start=True) as platform:
            if not platform.runs():
                list(platform.watch(platform.submit(self.plan, {})))
        return self

    def stop(self) -> None:
        launcher.stop(self.home, drain_s=20.0)

    def kill(self) -> None:
        from ray_kit import kill9, until

        for cost in process_costs(self.home):
            with suppress(ProcessLookupError):
                kill9(cost.pid)
        until(lambda: not process_costs(self.home))


if __name__ == "__main__":
    from aip.actors.base.host import EMBEDDED  # noqa: F401 - the expressions use it

    platform = aip.embed(sys.argv[2], home=sys.argv[1]).open()
    for line in sys.stdin:
        print(json.dumps(eval(line)), flush=True)
