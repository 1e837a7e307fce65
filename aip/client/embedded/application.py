"""Loads the plan and the code of an application that embeds the platform, and deploys them at each start."""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from aip.actors.ipc.paths import NodePaths
from aip.actors.launch.embedded import HostType
from aip.actors.launch.embedded_host import TO_RAY, EmbeddedHost, check_settings, pools_of
from aip.actors.records.plan_releases import change_release, latest_release
from aip.actors.records.platform import PlatformRecord, read_record
from aip.actors.records.run_spec import RunSpec, read_spec
from aip.actors.records.unfinished import latest_run, unfinished_runs

from ...agent import Agent
from ...base.ids import NOTEBOOK
from ...compute.imported_code import ImportedCode
from ...errors import AIPError, Killed, Unavailable, UsageError, UserError
from ...governance.audit.entry import batch_by
from ...orchestration.machine.run_lifecycle import ENDED, RunState
from ...orchestration.parse import parse
from ...orchestration.stored_runs import last_view
from ...runtime.transcripts.typed_values import RECORDED_MODULES
from ...runtime.turns.frameworks import EARLIER_TOOLS, watch_imports
from ...storage.settings import DATABASE_SCHEMA, DEFAULT_LIMITS, Home
from ..deployment import build, plan_code
from ..deployment.code_selection import plans_of
from ..deployment.move_to_ray import templates
from ..deployment.plan_rules import checked_rules
from ..deployment.plan_source import PlanMap, of_notebook
from ..deployment.update_check import kind_warnings
from ..interface import whoami
from ..local import Platform
from ..worker_roster import short_hash
from .release import Release

if TYPE_CHECKING:
    from ...compute.notebook import Notebook

PlanSource = str | os.PathLike[str] | Mapping[str, Any]

LOOK_EVERY_S = 0.5  # How often a deployment that waits for the end of a cancelled service looks for it.
_OVER = frozenset({RunState.COMPENSATING, RunState.CLOSING, *ENDED})
_log = logging.getLogger("aip.embedded")


@dataclass(frozen=True, slots=True)
class Application:
    home: Home
    code: ImportedCode
    source: bytes
    file: str
    name: str  # The plan's name.
    release: Release
    instructions: (
        str  # A hash of the agents' instructions, which may come from a file that is no part of the release.
    )

    def spec(self, density: int = DEFAULT_LIMITS.density) -> RunSpec:
        """Check the plan against the imported classes and return its spec.

        A plan with tasks gets its inputs later, at submission.
        """
        inputs: dict[str, Any] | None = {} if self.is_service else None
        return build.prepare(
            self.home,
            self.source,
            self.file,
            self.code.folder,
            inputs,
            by=whoami(),
            density=density,
            bundled=self.code.stored,
        )

    @property
    def is_service(self) -> bool:
        return bool(parse(self.source, self.file).serves)

    def audit(self, record: PlatformRecord, change: dict[str, str]) -> None:
        """Record that this release replaces another."""
        with Platform(self.home, record) as platform:
            platform.get(platform.orchestrator.audited())
            platform.get(
                platform.audit.enter(
                    batch_by(whoami(), [("deployment.changed", self.name, change)], time.time())
                )
            )

    def _mark(self, digest: str) -> Path:
        """Return the file that marks a bundle as a version of this application. It is removed with the bundle."""
        return self.home.code / f"{digest}.embedded-{self.name}"

    def host(self, host_type: HostType, site: NodePaths, code: ImportedCode) -> EmbeddedHost:
        """Create the `EmbeddedHost` that runs the platform in this process.

        A schedule may use a bundle (packed code) from an older version of the application. Missed schedules fire right at
        startup, so the host is given the digests of those bundles before it starts.
        """
        bundles = self.earlier_bundles()
        self._mark(code.digest).touch(0o600)
        self.release.selection.mark(code.bundle)  # The mark names the folder of the latest holder.
        # This precedes the platform's start, since a run that resumes must already find the new rules.
        self._release_rules()
        if latest_release(self.home, "", self.name).id != self.release.id:
            change_release(self.home, "", self.name, id=self.release.id, at_s=time.time())
        change_release(self.home, "", self.name, renamed=(renamed := self._renamed_agents()))
        host = host_type(site, code)
        host.renamed = renamed
        host.release, host.released_at_s = self.release.id, latest_release(self.home, "", self.name).at_s
        host.earlier_bundles = bundles
        host.own_bundles = bundles | {mark.stem for mark in self.home.code.glob(self._mark("*").name)}
        return host

    def _renamed_agents(self) -> dict[str, list[str]]:
        """Return each new agent with a `State` that has come as others were removed, and those of them that have left states.

        Only a person knows whether it is one of them, so it is held until a release has both, or the states are deleted.
        """
        plan, known = parse(self.source, self.file), latest_release(self.home, "", self.name).renamed
        if not (plan.serves and (run := latest_run(self.home, "", self.name))):
            return {}
        last = read_spec(self.home, run)
        gone = [
            former
            for name in last.serves
            if name not in plan.agents
            for former in (name, *known.get(name, ()))
        ]
        formers = {name: known.get(name, []) if name in last.types else gone for name in plan.serves}
        if not any(formers.values()):
            return {}
        from ..deployment.orphans import Orphans

        states = Orphans(self.home, self.spec(), None).states
        return {
            name: left
            for name, names in formers.items()
            if (left := [former for former in names if former in states and former not in plan.agents])
            and (name in known or name not in states)
            and (
                build.is_contained(agent := plan.agents[name]) or hasattr(self.code.load(agent.use), "State")
            )
        }

    def warnings(self) -> Iterator[str]:
        for run in unfinished_runs(self.home):
            if run.serves and run.plan != self.name:
                yield f"the service {run.plan} also runs here, with its triggers; `aip cancel {run.run}` ends it"

    def earlier_bundles(self) -> set[str]:
        """Return the digests of this application's code bundles that are in use.

        These are the current bundle, and the bundles of unfinished runs and of schedules. Raises `Unavailable` if a run or
        schedule needs code from outside this application.
        """
        runs = [*unfinished_runs(self.home), *templates(self.home)]
        name = self.name
        own_runs = [run for run in runs if run.plan == name and not run.project]
        # Each release of the application may be installed in a new folder, so include the folders of its earlier runs.
        folders = {str(self.code.folder), *(run.code_from for run in own_runs)}
        bundles = {
            self.code.digest,
            *(run.bundle for run in runs if run.code_from in folders and not run.project),
        }
        bundles |= {digest for digest in {run.bundle for run in runs} if self._mark(digest).exists()}
        for run in runs:
            if any(pool.code_root and Path(pool.code_root).name not in bundles for pool in pools_of(run)):
                cure = (
                    f"schema with {DATABASE_SCHEMA}, and a new folder"
                    if self.home.has_database
                    else f"data directory with home=…, or {TO_RAY}"
                )
                raise Unavailable(
                    f"cannot use {self.home.root}, which has unfinished work of other code: the plan {run.plan} ({run.run})",
                    hint=f"if that is this application, keep {run.plan} as the name of its plan; "
                    f"otherwise give the application its own {cure}",
                )
            # Check that each run can work without Ray. Skip the application's own service, because it is about to be
            # redeployed.
            if not (run in own_runs and run.serves):
                check_settings(run)
        return bundles

    def deploy(self, record: PlatformRecord) -> None:
        """Start or update the application's plan, if that plan is a service.

        This process has imported only the new code, so nothing is replayed here; `release_check.py` does that.

        A service that is being cancelled is started anew after its end, in the background. Its clean-ups need the agents,
        which work only after this method has returned.
        """
        with Platform(self.home, record) as platform:
            platform.get(platform.orchestrator.audited())
            spec = msgspec.structs.replace(self.spec(record.in_force.density), release=self.release.id)
            own = [
                run
                for run in unfinished_runs(self.home)
                if (run.project, run.plan) == (spec.project, spec.plan)
            ]
            for warning in {warning for run in own for warning in kind_warnings(run, spec)}:
                _log.warning("%s", warning)
            if not spec.serves:
                return
            platform.watches_updates = False
            earlier = [run.run for run in own if _is_same_service(run, spec)]
            try:
                platform.submit_spec(spec, update=True)
            except UsageError:
                if not earlier or platform.run(earlier[0])["state"] not in _OVER:
                    raise
                _log.warning("the service %s starts when its run %s has ended", self.name, earlier[0])
                arguments = record, earlier[0]
                threading.Thread(
                    target=self._deploy_after, args=arguments, name="aip-deploy", daemon=True
                ).start()

    def _release_rules(self) -> None:
        """Record this release's rules for the application's plan, and for the other plans of unfinished work."""
        runs, folder = [*unfinished_runs(self.home), *templates(self.home)], self.code.folder
        plans = [parse(self.source, self.file)]
        for name in {Path(run.plan_file).name for run in runs if not run.project}:
            with suppress(UserError):  # The release no longer has this plan, or cannot submit it.
                plans.insert(0, parse(build.read_plan(folder / name), name))
        rules = {
            each.name: (each, checked_rules(each, path.name, folder / path.parent, folder, None)[0])
            for plan in plans
            for path, each in plans_of(plan, Path(Path(self.file).name), folder, set())
        }
        for name, (plan, encoded) in rules.items():
            if encoded or plan.rules is None or plan.rules.inline == []:  # Rules with a mistake lift nothing.
                change_release(self.home, "", name, rules=encoded)

    def _deploy_after(self, record: PlatformRecord, run: str) -> None:
        try:
            while (now := read_record(self.home)) and now.platform_id == record.platform_id:
                if (view := last_view(self.home, run)) and view["state"] in ENDED:
                    with suppress(Killed):  # Under a lockdown, the service starts after the lift.
                        self.deploy(record)
                        return
                time.sleep(LOOK_EVERY_S)
        except AIPError as error:
            _log.warning(
                "the service %s has not started, and starts with the platform's next start: %s",
                self.name,
                error,
            )


def _is_same_service(run: RunSpec, spec: RunSpec) -> bool:
    return bool(run.serves) and (run.project, run.plan) == (spec.project, spec.plan)


@contextmanager
def imported(
    home: Home, plan: PlanSource, files: Sequence[str] = (), later: PlanMap | None = None
) -> Iterator[Application]:
    """Import and check the application's agents. Inside the `with` block, plans from the same folder use the imported classes.

    `later` stands in for the plan once a notebook has submitted further classes.
    """
    classes: dict[str, type[Agent]] = {}
    if isinstance(plan, Mapping):
        source, folder, classes = PlanMap.of(plan, is_embedded=True)
        file = "the plan of aip.embed"
    elif isinstance(plan, str | os.PathLike):
        source, folder, file = build.read_plan(Path(plan)), Path(plan).resolve().parent, str(plan)
    else:
        raise UsageError(
            f"aip.embed takes a plan, not {plan!r:.80}",
            hint='pass its path, or a map such as {"metadata": {"name": "shop"}, "agents": {"support": Support}}',
        )
    source, folder, classes = later or (source, folder, classes)
    parsed = parse(source, file)
    _refuse_unguarded_tools()
    _name_the_program(folder)
    home.make()
    added: dict[str, str] = {}
    if parsed.environment is not None:
        from ...compute.environment import Environment
        from ..deployment.environment import file_values

        variables = file_values(parsed.environment, folder) | Environment(
            dict(parsed.environment.env)
        ).variables(home)
        added = {name: value for name, value in variables.items() if name not in os.environ}
    os.environ.update(added)
    running = {root: code for root, code in plan_code.IMPORTED.items() if root == home.root}
    try:
        imported = ImportedCode(folder, "", folder, classes, saved(classes))
        release = Release.of(home, parsed, source, file, imported, files)
        code = plan_code.IMPORTED[home.root] = replace(
            imported,
            folder=Path(release.selection.folder),
            digest=release.digest,
            bundle=home.code / release.digest,
        )
        agents = parse(release.source, file).agents.values()
        texts = (
            getattr(code.load(agent.use), "instructions", None)
            for agent in agents
            if not build.is_contained(agent)
        )
        instructions = short_hash(*(text for text in texts if isinstance(text, str)))
        application = Application(home, code, release.source, file, parsed.name, release, instructions)
        check_settings(application.spec())
        application.earlier_bundles()
        for warning in application.warnings():
            _log.warning("%s", warning)
        yield application
    finally:
        plan_code.IMPORTED.pop(home.root, None)
        plan_code.IMPORTED.update(running)  # A notebook checks its next release while this one runs.
        for name in added:
            os.environ.pop(name, None)


def saved(classes: Mapping[str, type[Agent]]) -> Notebook | None:
    """Return the module for those of the classes that a notebook defines. In this process, its name stands for the notebook."""
    if not (own := of_notebook(classes)):
        return None
    from ...compute.notebook import MAIN, save

    sys.modules[NOTEBOOK], RECORDED_MODULES[MAIN] = sys.modules[MAIN], NOTEBOOK
    return save(own, runs_here=True)


def _refuse_unguarded_tools() -> None:
    watch_imports()
    if EARLIER_TOOLS:
        raise UsageError(
            f"LangChain's tool {EARLIER_TOOLS[0]!r} was made before AIP's hooks were installed, so it could bypass the guard",
            hint="write `import aip.adapters.hooks` at the top of your program, before it defines or imports any tool",
        )


def _name_the_program(folder: Path) -> None:
    """Add the `__main__` module to `sys.modules` under its importable name too, such as `app` for app.py.

    Stored values refer to the program's classes by the importable name, as they do under Ray. Without this alias, loading such
    a value would import the program and run it a second time.
    """
    program = sys.modules["__main__"]
    path = Path(getattr(program, "__file__", None) or "").resolve()
    if path.suffix == ".py" and path.is_relative_to(folder):
        name = program.__spec__.name if program.__spec__ else path.stem
        if name not in sys.stdlib_module_names and sys.modules.setdefault(name, program) is program:
            RECORDED_MODULES[program.__name__] = name
