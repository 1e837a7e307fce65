"""`aip.testing.application`: the embedded platform on a temporary data directory, for tests of an application's own routes."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from aip.actors.guard.rule_conditions import check_conditions
from aip.actors.ipc.paths import NodePaths
from aip.actors.launch.embedded_host import EmbeddedHost
from aip.actors.records.pool import PoolSpec

from ..base.system.extras import install_command
from ..client.chat import error_of
from ..client.embedded.worker import Worker
from ..client.local import Platform, connect
from ..client.local_connection import LocalConnection
from ..compute.imported_code import ImportedCode
from ..errors import DeadlineExceeded, Killed, Unavailable, UsageError
from ..governance.policy import rollout
from ..messaging.states import State
from ..models.scripted import ScriptedModel, scripts_by_name
from ..orchestration.parse.agents import MODEL_AGENTS
from ..results.messages import MessageView
from ..runtime.terms import seconds_of
from ..runtime.turns.agent_type import AgentType
from ..storage.settings import DatabaseSettings, Home

LOOK_EVERY_S = 0.01
_WAITING = "SELECT refusal FROM {schema}.inbox WHERE kind = 'message'"


class _ScriptedHost(EmbeddedHost):
    """Replaces each model of a plan with a script, so that a test makes no paid calls."""

    def __init__(self, models: Mapping[str, ScriptedModel], site: NodePaths, code: ImportedCode) -> None:
        super().__init__(site, code)
        self._models = models

    def agent_type(self, pool: PoolSpec, kind: AgentType) -> AgentType:
        if kind.entry not in MODEL_AGENTS:
            return super().agent_type(pool, kind)
        return replace(
            kind, cls=scripts_by_name(self._models), config={"serves": [], "web_search": False, **kind.config}
        )


class TestApplication:
    """The platform of one test.

    Attributes:
        platform: A client with the rights of the platform's owner. Its `as_user` acts for any user.
    """

    __test__ = False

    def __init__(self, platform: Platform, start: partial[Worker], ending: ExitStack) -> None:
        self.platform = platform
        self._start = start
        self._clock = ending.enter_context(ExitStack())
        self._worker = start()
        ending.callback(lambda: self._worker.close())  # noqa: PLW0108 - `skip` replaces the worker

    def wait_for(self, id: str, state: str = "done", *, timeout_s: float = 60.0) -> MessageView:
        """Wait until a chat turn or a message reaches a state, and return it.

        Raises the work's error if it ends in another state.

        Args:
            id: The id of the turn or message.
            state: The state to wait for, such as `held` for an approval, or `scheduled` for a sleep.
            timeout_s: The maximum time to wait, in seconds. After that, `DeadlineExceeded` is raised.
        """
        if state not in list(State):
            raise UsageError(f"there is no state {state!r}", hint=f"write one of {', '.join(State)}")
        until_s = time.monotonic() + timeout_s
        self.wait_for_inbox(timeout_s=timeout_s)
        while (message := self.platform.message(id))["state"] != state:
            error, problem = error_of(message), f"{id} is {message['state']}, and not {state}"
            if message["ended_at"] is not None:
                raise error or UsageError(problem)
            if time.monotonic() > until_s:
                raise DeadlineExceeded(f"after {timeout_s:g} s, {problem}") from error
            time.sleep(LOOK_EVERY_S)
        return message

    def wait_for_inbox(self, *, timeout_s: float = 60.0) -> None:
        """Wait until the platform has taken the messages of all committed transactions, so that `platform.messages` lists them.

        Raises `UsageError` if it has refused one, as for a misspelt agent. Without a `database`, this returns at once.

        Args:
            timeout_s: The maximum time to wait, in seconds. After that, `DeadlineExceeded` is raised.
        """
        if not self.platform.home.has_database:
            return
        from ..client.database import DatabaseClient

        client, until_s = DatabaseClient.of(self.platform.home), time.monotonic() + timeout_s
        assert client is not None
        while rows := client.run(lambda connection: connection.execute(_WAITING)):
            if refusals := [code for (code,) in rows if code and code != Killed.code]:
                raise UsageError(
                    f"the platform has refused a message of a transaction with the error `{refusals[0]}`",
                    hint="check its agent, capability and arguments; the test's log has the cause",
                )
            if all(code for (code,) in rows):
                return  # These rows wait for the end of a kill order.
            if time.monotonic() > until_s:
                raise DeadlineExceeded(
                    f"after {timeout_s:g} s, messages of transactions still wait in the inbox"
                )
            time.sleep(LOOK_EVERY_S)

    def skip(self, duration: str | float | timedelta) -> None:
        """Advance the clock and restart the platform. The whole process sees the shifted clock until the test ends.

        Args:
            duration: Seconds, a `timedelta` or a text such as `3d`.
        """
        skipped_s = seconds_of(duration, "skip")
        try:
            import time_machine
        except ImportError:
            raise Unavailable(
                "skipping time needs the package time-machine", hint=install_command("testing")
            ) from None
        self._worker.close()
        self._clock.enter_context(time_machine.travel(time.time() + skipped_s))
        self._worker = self._start()


@contextmanager
def application(
    *models: ScriptedModel,
    plan: str | os.PathLike[str] | Mapping[str, Any],
    policy: str | os.PathLike[str] | None = None,
    database: str | None = None,
) -> Iterator[TestApplication]:
    """Run the whole platform in this process, on a temporary data directory.

    Within the block, `aip.embed`, `aip.routes` and all local clients use this platform, whatever their `home`.

    Args:
        models: Scripts for the plan's models. A request to any other model fails.
        plan: The plan, as for `aip.embed`.
        policy: The path of rules or of a bundle to enforce.
        database: The URL of the tests' PostgreSQL database. The state is then in a temporary schema there, and
            `in_transaction` sends only what commits. Without it, `in_transaction` sends at once.
    """
    if not all(isinstance(model, ScriptedModel) for model in models):
        raise UsageError(
            "application() takes only scripted models", hint="list other agents in the `plan` argument"
        )
    with ExitStack() as ending:
        home = Home(Path(ending.enter_context(tempfile.TemporaryDirectory(prefix="aip-test-"))))
        settings = DatabaseSettings()
        if database is not None:
            from ..client.database import DatabaseClient
            from .temporary_schema import temporary_schema

            settings = ending.enter_context(temporary_schema(database))
        for name, value in ("test_home", home), ("_test_database", settings):
            ending.callback(setattr, LocalConnection, name, getattr(LocalConnection, name))
            setattr(LocalConnection, name, value)
        host_type = partial(_ScriptedHost, {model.name: model for model in models})
        start = partial(Worker, home, plan, host_type, database=settings)
        if policy is not None:
            # A database takes files only from a holder, and a holder reads its policy at the start.
            with closing(start()) if settings.url else nullcontext():
                rollout.activate(home, Path(policy), None, check=check_conditions)
        test = TestApplication(connect(home, lazy=True), start, ending)
        ending.callback(test.platform.close)
        if settings.url and (client := DatabaseClient.of(home, settings)):
            ending.callback(client.close)
        yield test
