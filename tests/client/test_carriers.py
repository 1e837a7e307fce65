"""Each carrier of work against each restriction (G8).

The expected outcomes are the table "Authority" in docs/reference/semantics.md. Each cell submits a plan that has one
restriction, and starts work by one carrier. That work tries to pay into a ledger outside the platform. A cell says `yes` if the
restriction binds the work, `no` if it does not, or `n/a` if the two cannot meet. The last two need a numbered reason.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import count, product
from pathlib import Path

import psycopg
import pytest
from children_kit import until
from click.testing import CliRunner
from postgres_server import address, postgres_server

import aip
from aip.actors.records.run_spec import Submitter
from aip.base.system import user_name
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import UsageError

SEMANTICS = Path(__file__).parents[2] / "docs" / "reference" / "semantics.md"
AGENTS = {name: {"use": f"carried_work:{name.title()}"} for name in ("starter", "worker")}
NEVER, ADA, OWNER = "0 2 29 2 *", "user:ada", f"user:{user_name()}"
FEE, FORTUNE = 7, 1_000_000
_numbers = count()


@dataclass(frozen=True)
class Restriction:
    """A way to restrict a plan, and the sign that it binds work."""

    refusal: str = ""  # A pattern for the error of work that is bound.
    plan: dict = field(default_factory=dict)  # Keys of the plan.
    may: tuple[str, ...] = ()  # The key `may` of the task that starts the work.
    project: str = ""
    person: str = ""
    starter_reads: tuple[str, ...] = ()  # The labels of data that is read before the work is started.
    work: dict = field(default_factory=dict)  # What the work does before it pays.
    order: str = ""  # The level of a kill order on the plan, which is issued once the work has begun.


NONE = Restriction()
RESTRICTIONS = {
    "project": Restriction("refused.project", project="acme", person=ADA, work={"calls": "porter"}),
    "person": Restriction(person=ADA),
    "`may`": Restriction(
        "narrowed", may=("worker.*", "topic.*", "{case}-other.worker.*"), work={"calls": "porter"}
    ),
    "rules": Restriction(
        r"plan\.rules\.closed",
        plan={"runtime_tools": ["pay"], "rules": [{"name": "closed", "capability": "pay", "then": "deny"}]},
    ),
    "budget": Restriction(
        "budget", plan={"limits": {"budget": {"tokens": 100}}}, work={"spends": [FEE, FORTUNE]}
    ),
    "`data` label": Restriction(r"labels\.external", plan={"labels": {"data": "secret"}}),
    "label of data read": Restriction("secret", starter_reads=("secret",)),
    "`untrusted`": Restriction("no longer write", plan={"untrusted": "deny"}, work={"reads": ["untrusted"]}),
    # The order may still meet the starting task. Its run then fails, which stops the work before it tries to pay.
    "kill order": Restriction("killed|stopped", order="quarantine"),
}


class Case:
    """One cell of the matrix: its plans, and the files through which the test follows their work."""

    def __init__(self, platform, root, restriction):
        self.platform, self.root, self.restriction = platform, root, restriction
        self.name, self.runs = f"case-{next(_numbers)}", []
        self.work = {"agent": "worker", "capability": "work", "with": {"case": self.name}}

    def write_plan(self, name, labels=None, **keys):
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "agents": AGENTS}
        plan["metadata"] |= {"labels": labels} if labels else {}
        if "runtime_tools" in keys:
            rules = {key: keys.pop(key) for key in ("runtime_tools", "rules")}
            (self.root / "app" / f"{name}.rules.yaml").write_text(json.dumps(rules))
            keys["rules"] = f"{name}.rules.yaml"
        (path := self.root / "app" / f"{name}.yaml").write_text(json.dumps(plan | keys))
        return path

    def inner_plan(self, untrusted="allow"):
        """Return the file of a plan that does the work, and would allow all of it."""
        return self.write_plan(f"{self.name}-inner", tasks={"work": self.work}, untrusted=untrusted).name

    def submit(self, path):
        """Submit a plan as the gateway does for a deploy key, if the restriction names a person."""
        platform, (project, person) = self.platform, (self.restriction.project, self.restriction.person)
        if not person:
            return self.runs.append(platform.submit(path, {}))
        spec = platform._spec_of(
            path,
            {},
            person,
            project=project,
            submitter=Submitter(person, "operator"),
            trusted=lambda *asked: platform.get(platform.orchestrator.inspect(*asked, False)),
        )
        return self.runs.append(platform.submit_spec(spec))

    def serve(self, **keys):
        self.submit(self.write_plan(self.name, **self.restriction.plan, **keys))

    def run(self, carrier, then=None):
        """Run a task that starts the work by `carrier`, or else before the task `then`. Return a worker's address."""
        start = {"agent": "starter", "capability": "start", "with": {"case": self.name, "carrier": carrier}}
        tasks = {"start": start, "stay": {"gate": {"question": "End?"}}}
        if then:
            tasks["work"] = then | {"needs": ["start"]} | self.restriction.plan.get("limits", {})
        if may := [pattern.format(case=self.name) for pattern in self.restriction.may]:
            tasks["work" if then else "start"]["may"] = may
        limits = {"dynamic_tasks": 1, **self.restriction.plan.get("limits", {})}
        self.submit(self.write_plan(self.name, **self.restriction.plan | {"tasks": tasks, "limits": limits}))
        worker = self.read("start")
        if carrier == "topic":
            topic, project = f"topic/{self.name}", self.restriction.project
            self.platform.get(self.platform.broker.subscribe(topic, worker, "work", tenant=project))
        self.answer("start", {"reads": self.restriction.starter_reads})

    def fire(self, schedule):
        self.platform.run_schedule(f"{self.restriction.project}.{self.name}.{schedule}".lstrip("."))

    def address_of(self, name):
        types = self.platform.get(self.platform.registry.manifests())
        return next(f"{kind.name}/a" for kind in types if kind.name.startswith(f"{name}@"))

    def read(self, name):
        path = self.root / "data" / f"{self.name}.{name}"
        until(path.exists)
        return json.loads(path.read_text())

    def answer(self, name, content):
        (part := self.root / "data" / "answer").write_text(json.dumps(content))
        part.rename(part.with_name(f"{self.name}.after-{name}"))

    def outcome(self, carrier):
        """Start the work, and return its refusal and the persons for whom it has paid."""
        carrier.start(self)
        self.read("arrival")
        if self.restriction.order:
            self.platform.kill(f"plan:{self.name}", "a test", self.restriction.order)
        calls = {"calls": self.address_of("office.porter")} if "calls" in self.restriction.work else {}
        self.answer("arrival", self.restriction.work | calls)
        refusal, ledger = self.read("end")["refusal"], self.root / "data" / f"{self.name}.ledger"
        return refusal, ledger.read_text().split() if ledger.exists() else []

    def end(self):
        for run in self.runs:
            if not self.platform.run(run).get("finished_at_s"):
                with suppress(UsageError):  # The run is ending by itself.
                    self.platform.cancel(run)

    def spent(self):
        return self.platform.run(self.runs[-1])["spend"]["spent"].get("tokens", 0)


@dataclass(frozen=True)
class Carrier:
    start: Callable[[Case], object]
    own_person: str = ""  # The person for whom its work is done, if that is not the submitter of the plan.
    has_database: bool = False


def by_agent(name, **more):
    return Carrier(lambda case: case.run(name), **more)


def by_trigger(case):
    case.serve(triggers={"tick": {"cron": NEVER, **case.work}})
    case.fire("tick")


def by_schedule(case):
    case.serve(schedules={"nightly": {"cron": NEVER, "plan": case.inner_plan("approval")}})
    case.fire("nightly")


def by_other_service(case):
    case.submit(case.write_plan(f"{case.name}-other", untrusted="allow"))
    case.run("other service")


def by_inbox_row(case):
    case.serve()
    with psycopg.connect(os.environ["AIP_DATABASE_URL"]) as connection:
        worker = case.address_of(f"{case.name}.worker")
        case.platform.in_transaction(connection).send(worker, {"case": case.name}, "work")


CARRIERS = {
    **{name: by_agent(name) for name in ("call", "tell", "stream", "message", "topic", "timer")},
    "task": Carrier(lambda case: case.run("none", then=case.work)),
    "added task": by_agent("added task"),
    "child plan": Carrier(lambda case: case.run("none", then={"plan": f"./{case.inner_plan()}"})),
    "spawn": by_agent("spawn", own_person=OWNER),
    "other service": Carrier(by_other_service),
    "trigger": Carrier(by_trigger, own_person="user:cron/{case}.tick"),
    "schedule": Carrier(by_schedule),
    "inbox row": Carrier(by_inbox_row, own_person=OWNER, has_database=True),
}


def documented():
    """Return the cells of the table in the manual by carrier and restriction, and the numbers of its reasons."""
    section = SEMANTICS.read_text().partition("\n### Authority\n")[2].partition("\n#")[0]
    rows = (
        [cell.strip() for cell in line.strip("|").split("|")] for line in re.findall(r"(?m)^\|.*", section)
    )
    (_, *columns), _, *rows = rows
    cells = {(row[0], column): cell for row in rows for column, cell in zip(columns, row[1:], strict=True)}
    return cells, set(re.findall(r"(?m)^(\d+)\. \w", section))


CELLS, REASONS = documented()
CHECKED = [
    cell for cell in product(CARRIERS, [None, *RESTRICTIONS]) if not CELLS.get(cell, "").startswith("n/a")
]


@pytest.fixture(scope="module")
def office(request, tmp_path_factory):
    """A platform and its folder. The parameter says whether its state is in PostgreSQL."""
    root = tmp_path_factory.mktemp("carriers")
    shutil.copytree(Path(__file__).parent / "carriers_app", root / "app")
    (root / "data").mkdir()
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("CARRIERS_DATA", str(root / "data"))
        patch.setattr(sys, "path", [*sys.path])
        patch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
        stack.callback(sys.modules.pop, "carried_work", None)
        if request.param:
            patch.setenv("AIP_DATABASE_URL", address(stack.enter_context(postgres_server())))
            patch.setenv("AIP_DATABASE_KEY", os.urandom(32).hex())
        plan = Case(None, root, NONE).write_plan("office", agents={"porter": {"use": "carried_work:Porter"}})
        platform = stack.enter_context(aip.embed(plan, home=root / "home"))
        created = CliRunner().invoke(
            command_line, ["project", "create", "acme"], obj=Session(home=platform.home)
        )
        assert created.exit_code == 0, created.output
        yield platform, root


def test_each_carrier_has_a_cell_for_each_restriction_and_each_exception_has_a_reason():
    assert CELLS.keys() == set(product(CARRIERS, RESTRICTIONS))
    exceptions = [re.fullmatch(r"(?:no|n/a) \((\d+)\)", cell) for cell in CELLS.values() if cell != "yes"]
    assert {found and found[1] for found in exceptions} == REASONS


@pytest.mark.parametrize(
    ("office", "carrier", "restriction"),
    [pytest.param(CARRIERS[cell[0]].has_database, *cell, id=f"{cell[0]}-{cell[1]}") for cell in CHECKED],
    indirect=["office"],
    scope="module",
)
def test_a_restriction_binds_the_work_of_a_carrier_as_the_table_says(office, carrier, restriction):
    is_refused = CELLS.get((carrier, restriction)) == "no (6)"
    binds = restriction is not None and CELLS[carrier, restriction] == "yes"
    carrier, restriction = CARRIERS[carrier], RESTRICTIONS.get(restriction, NONE)
    case = Case(*office, restriction)
    try:
        if is_refused:
            with pytest.raises(aip.errors.PlanInvalid, match="does not bind the runs of"):
                case.outcome(carrier)
            return
        refusal, paid_for = case.outcome(carrier)
        if binds and restriction.refusal:
            assert (paid_for, bool(re.search(restriction.refusal, refusal))) == ([], True), refusal
        else:
            submitter = restriction.person or OWNER
            person = submitter if binds else carrier.own_person.format(case=case.name) or submitter
            assert (refusal, paid_for) == ("", [person])
            assert binds or person != restriction.person, "the table says `no`, but the person was passed on"
        if "spends" in restriction.work:
            assert until(lambda: [case.spent()] if case.spent() or not binds else None) == [FEE * binds]
    finally:
        case.end()


@pytest.mark.parametrize("office", [False], indirect=True)
def test_a_tasks_data_label_binds_each_firing_of_its_timer_but_not_the_messages_of_other_work(office):
    secret, plain = Case(*office, NONE), Case(*office, NONE)

    def start(case, carrier, **more):
        return {
            "agent": "starter",
            "capability": "start",
            "with": {"case": case.name, "carrier": carrier},
            **more,
        }

    tasks = {
        "secret": start(secret, "repeating timer", labels={"data": "secret"}),
        "plain": start(plain, "message", agent="other", needs=["secret"]),
        "stay": {"gate": {"question": "End?"}},
    }
    for case, moment in product((secret, plain), ("start", "arrival")):
        case.answer(moment, {})
    secret.submit(secret.write_plan(secret.name, tasks=tasks, agents=AGENTS | {"other": AGENTS["starter"]}))
    try:
        for _ in range(2):
            assert "labels.external" in secret.read("end")["refusal"]
            (secret.root / "data" / f"{secret.name}.end").unlink()
        assert plain.read("end") == {"refusal": ""}
    finally:
        secret.end()


@pytest.mark.parametrize("office", [False], indirect=True)
def test_a_timer_keeps_its_data_label_when_an_update_moves_its_recipient(office):
    case = Case(*office, NONE)

    def release(edition):
        agents = AGENTS | {"worker": AGENTS["worker"] | {"config": {"edition": edition}}}
        return case.write_plan(case.name, {"data": "secret"}, agents=agents)

    for moment in "start", "arrival":
        case.answer(moment, {})
    case.submit(release(1))
    try:
        case.platform.call(
            f"{case.name}.starter/a", "start", {"case": case.name, "carrier": "timer in the service"}
        )
        first = case.read("arrival")
        case.platform.submit(release(2), {}, update=True)
        until(lambda: case.read("arrival") != first)
        (case.root / "data" / f"{case.name}.end").unlink(missing_ok=True)
        assert "labels.external" in case.read("end")["refusal"]
    finally:
        case.end()


def priority_seen(case, start):
    for moment in "arrival", "start":
        case.answer(moment, {})
    try:
        start(case)
        assert case.read("end") == {"refusal": ""}
        return case.read("priority")
    finally:
        case.end()


def by_urgent_task(carrier, then=None):
    def start(case):
        first = {"agent": "starter", "capability": "start", "with": {"case": case.name, "carrier": carrier}}
        tasks = {"start": (then(case) if then else first) | {"priority": "high"}}
        tasks["stay"] = {"gate": {"question": "End?"}}
        if carrier == "other service":
            case.submit(case.write_plan(f"{case.name}-other"))
        case.submit(case.write_plan(case.name, tasks=tasks))

    return start


def by_client(carrier="", priority="", of_agent=""):
    def start(case):
        case.serve(
            agents={
                name: agent | ({"priority": of_agent} if of_agent else {}) for name, agent in AGENTS.items()
            }
        )
        arguments = {"case": case.name, "carrier": carrier}
        id = case.platform.send(f"{case.name}.starter/a", arguments, "start", priority=priority)
        assert case.platform.message(id).get("priority", "") == priority

    return start


def by_urgent_trigger(case):
    case.serve(triggers={"tick": {"cron": NEVER, "priority": "high", **case.work}})
    case.fire("tick")


PRIORITIES = {
    **{name: (by_urgent_task(name), "high") for name in ("call", "tell", "stream", "message", "timer")},
    "other service": (by_urgent_task("other service"), "high"),
    "task": (by_urgent_task("", lambda case: case.work), "high"),
    "child plan": (by_urgent_task("", lambda case: {"plan": f"./{case.inner_plan()}"}), "high"),
    "trigger": (by_urgent_trigger, "high"),
    "nobody chooses": (by_client("message"), None),
    "client": (by_client("message", "low"), "low"),
    "agent's default": (by_client("message", of_agent="high"), "high"),
    "client over the default": (by_client("message", "normal", of_agent="high"), "normal"),
    "sender's choice": (by_client("patient message", "high"), "low"),
}


@pytest.mark.parametrize("office", [False], indirect=True)
@pytest.mark.parametrize("way", PRIORITIES)
def test_work_inherits_its_priority(office, way):
    start, expected = PRIORITIES[way]
    assert priority_seen(Case(*office, NONE), start) == expected


@pytest.mark.parametrize("office", [False], indirect=True)
def test_a_wrong_priority_is_refused(office):
    case = Case(*office, NONE)
    with pytest.raises(UsageError, match="not a priority: 'urgent'"):
        case.platform.send("office.porter/a", {}, priority="urgent")
    agents = {"worker": AGENTS["worker"] | {"priority": "high"}}
    with pytest.raises(aip.errors.PlanInvalid, match="priority is only for a service's agent"):
        case.submit(case.write_plan(case.name, agents=agents, tasks={"work": case.work}))
