"""The gateway on the real platform: strangers' plans over HTTP, projects that do not see each other, keys that end at once."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx2
import mcp_types as types
import msgspec
import pytest
from click.testing import CliRunner
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from ray_kit import AGENTS, CommandLine, kill9, pids, until

from aip.actors.launch.ray_head import free_port
from aip.actors.sandboxed import host_features
from aip.actors.serving import deployment as serving
from aip.cli import main
from aip.cli.audit.log import recorder
from aip.cli.framework.session import Session
from aip.client import Platform
from aip.client.deployment.idempotency import KeyReused
from aip.client.interface import Place
from aip.client.remote import GatewayUnreachable, RemotePlatform
from aip.compute.sandbox import Demand as SandboxDemand
from aip.errors import AIPError, Denied, InputNeeded, NotFound, PlanInvalid, UsageError
from aip.governance.audit import log_path, read
from aip.governance.projects import DEFAULT, KeyRefused, ProjectStore, Quota, QuotaExceeded, Role
from aip.governance.projects.project import mint
from aip.runtime.guard.question import questions_in
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart]  # Ray Serve and a council would stay for all later tests.
contained = pytest.mark.skipif(
    bool(host_features().missing(SandboxDemand())), reason="this machine cannot close a sandbox"
)

AGENT = """
import aip

class Keeper(aip.Agent):
    @aip.capability
    async def keep(self, word: str) -> str:
        return word

    @aip.capability(cost={"usd_micro": 400_000})
    async def buy(self) -> str:
        return "bought"

    @aip.capability
    async def write(self, word: str) -> dict:
        return {"pages": {"word.txt": word}}

    @aip.capability
    async def ask(self, target: str, ctx: aip.Context) -> str:
        return await ctx.call(target, "keep", {"word": "stolen"})
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: kept}
inputs: {word: {type: string}}
limits: {deadline: 2m, budget: {usd: 1.00}}
agents: {keeper: {use: "agents:Keeper", isolation: container}}
tasks:
  keep: {agent: keeper, capability: keep, with: {word: "${{ inputs.word }}"}}
  write: {agent: keeper, capability: write, with: {word: "${{ tasks.keep.output }}"}, output: {files: pages}}
  sure: {needs: [write], gate: {question: "Sure?", approvers: ["user:eve"]}}
outputs: {kept: "${{ tasks.keep.output }}"}
"""


def new_key(home: Home, project: str, person: str, role: Role = Role.OPERATOR) -> tuple[str, str]:
    record, shown = mint(project, role, person, time.time())
    with ProjectStore(home).changed(recorder(Session(home=home))) as page:
        page.add_key(record)
    return record.id, shown


@pytest.fixture(scope="module")
def url(running: Platform, home: Home) -> Iterator[str]:
    with ProjectStore(home).changed(recorder(Session(home=home))) as page:
        for name in ("acme", "north"):
            page.create(name, time.time())
    port = free_port()
    place = {"host": "127.0.0.1", "port": port}
    serving.up(home, serving.Deployment("aip.gateway.app:replica", (place,), replicas=2))
    yield f"http://127.0.0.1:{port}"
    serving.down(home)
    assert running.answers()  # It was the gateway that ended, and nothing else.


@pytest.fixture(scope="module")
def at(url: str, home: Home) -> Iterator[Callable[[str, str], RemotePlatform]]:
    """The platform as somebody of a project sees it."""
    opened: list[RemotePlatform] = []

    def connect(project: str, person: str = "user:eve") -> RemotePlatform:
        opened.append(RemotePlatform(Place(url, new_key(home, project, person)[1])))
        return opened[-1]

    yield connect
    for platform in opened:
        platform.close()


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    (tmp_path / "agents.py").write_text(AGENT)
    (tmp_path / "plan.yaml").write_text(PLAN)
    return tmp_path / "plan.yaml"


def test_deployed_agent_is_callable_over_http(
    at: Callable[[str], RemotePlatform], deploy: Callable[[str], str]
) -> None:
    kind = deploy("agents:Keeper").partition("/")[0]
    ours, theirs = at(DEFAULT), at("acme")
    assert kind in [one["type"] for one in ours.types()]
    assert ours.call(f"{kind}/http", "hear", {"number": 2}) == [2]
    assert ours.call("keeper/http", "hear", {"number": 3}) == [2, 3]
    for name in ("keeper/http", f"{kind}/http"):
        with pytest.raises(NotFound):
            theirs.call(name, "hear", {"number": 1})
    with pytest.raises(AIPError, match="takes"):
        ours.call(f"{kind}/http", "hear", {"numbers": 1})


COUNCIL_PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: purchase}
limits: {deadline: 10m}
tasks:
  buy: {gate: {question: "Buy?", approvers: ["council:trade"]}}
  sell: {needs: [buy], gate: {question: "Sell?", approvers: ["council:trade"]}}
"""


def test_projects_decide_a_gate_in_a_council(
    at: Callable[[str], RemotePlatform], url: str, platform: Platform, home: Home, tmp_path: Path
) -> None:
    """V1, V2."""
    aip, names = CommandLine(home), ("hooli", "globex", "initech", "umbrella")
    for name in names:
        aip("project", "create", name)
    aip("council", "make", "trade", "--members", ",".join(names))
    assert not [name for name in pids(platform) if name.startswith("council")]
    hooli, globex, initech, umbrella, stranger = map(at, (*names, "north"))
    plan = tmp_path / "plan.yaml"
    plan.write_text(COUNCIL_PLAN)

    def states() -> list[str]:
        return [one["state"] for one in globex.council("trade")["questions"]]

    with pytest.raises(PlanInvalid) as raised:
        stranger.submit(plan, {})
    assert "with the member north" in str(raised.value.details)
    run = hooli.submit(plan, {})
    until(lambda: states() == ["open"])

    assert stranger.councils() == []
    for refused in (
        lambda: stranger.council("trade"),
        lambda: stranger.council_vote("trade", 1, True),
        lambda: globex.run(run),
        lambda: globex.council_vote("trade", 9, True),
    ):
        with pytest.raises(NotFound):
            refused()
    with pytest.raises(Denied, match="only the council"):
        platform.decide(run, "buy", True, by="council:trade")
    with pytest.raises(Denied, match="cannot vote for globex"):
        hooli.council_vote("trade", 1, True, member="globex")
    with pytest.raises(Denied, match="not a member"):
        at(DEFAULT).council_vote("trade", 1, True)
    viewer = {"Authorization": f"Bearer {new_key(home, 'globex', 'user:vic', Role.VIEWER)[1]}"}
    assert (
        httpx2.post(
            f"{url}/v1/councils/trade/questions/1/vote", json={"approve": True}, headers=viewer, timeout=60
        ).status_code
        == 403
    )

    assert [one.council_vote("trade", 1, True)["state"] for one in (hooli, hooli, globex)] == ["open"] * 3
    kill9(pids(platform)["council-trade.hooli"])
    with pytest.raises(UsageError, match="final"):
        hooli.council_vote("trade", 1, False)
    assert initech.council_vote("trade", 1, True)["state"] == "approved"
    until(lambda: states() == ["approved", "open"])

    umbrella.council_vote("trade", 2, False, comment="too cheap")
    assert "too cheap" in aip("council", "vote", "trade", 2, "--deny", "--member", "globex")
    until(lambda: hooli.run(run)["state"] == "failed")
    assert hooli.run(run)["tasks"]["sell"]["error"]["code"] == "gate.denied"
    hooli.retry(run, "sell")
    until(lambda: states() == ["approved", "denied", "open"])
    hooli.cancel(run)
    until(lambda: states()[2] == "withdrawn")

    logged = aip.entries(run, "council.decided")[0]["detail"]
    for decision in (logged, umbrella.council_decision("trade", 1)):
        (tmp_path / "decision.json").write_text(json.dumps(decision))
        assert "approved question 1" in aip("council", "verify", tmp_path / "decision.json")


def test_agent_asks_its_http_caller_a_question(
    at: Callable[[str], RemotePlatform], deploy: Callable[[str], str]
) -> None:
    deploy("agents:Keeper")
    answers = {"Which one?": 1, "And which other?": 2}
    assert at(DEFAULT).call("keeper/http", "choose", on_question=lambda one: answers[one.text]) == "1 and 2"
    with pytest.raises(InputNeeded, match="Which one") as raised:
        at(DEFAULT).call("keeper/http", "choose")
    key, (question,) = raised.value.details["idempotency_key"], questions_in(raised.value)
    with pytest.raises(InputNeeded, match="And which other"):
        at(DEFAULT).call("keeper/http", "choose", idempotency_key=key, answers={question.id: 1})
    with pytest.raises(UsageError, match="Idempotency-Key"):
        at(DEFAULT).call("keeper/http", "choose", answers={question.id: 1})


@pytest.mark.parametrize("mode", ["2026-07-28", pytest.param("legacy", marks=pytest.mark.nightly)])
def test_an_mcp_client_has_agents_as_tools_at_any_replica(
    url: str, home: Home, deploy: Callable[[str], str], mode: str
) -> None:
    deploy("agents:Keeper")
    headers = {"Authorization": f"Bearer {new_key(home, DEFAULT, 'user:eve')[1]}"}
    # A connection for each request, which the kernel deals out to both replicas.
    limits = httpx2.Limits(max_keepalive_connections=0)

    async def elicit(context: Any, params: types.ElicitRequestParams) -> types.ElicitResult:
        return types.ElicitResult(action="accept", content={"answer": 1 if "one" in params.message else 2})

    async def hear() -> list[Any]:
        async with (
            httpx2.AsyncClient(headers=headers, limits=limits, timeout=60) as http,
            Client(
                streamable_http_client(f"{url}/mcp/keeper", http_client=http),
                mode=mode,
                elicitation_callback=elicit,
            ) as client,
        ):
            assert [tool.name for tool in (await client.list_tools()).tools] == ["choose", "hear"]
            for _ in range(5):  # The answers reach another replica than the question came from.
                chosen = await client.call_tool("choose")
                assert chosen.content[0].model_dump()["text"] == "1 and 2"
            answers = [await client.call_tool("hear", {"number": number}) for number in range(10)]
            return [answer.structured_content["result"][-1] for answer in answers]

    assert asyncio.run(hear()) == list(range(10))


def test_an_a2a_client_talks_with_an_agent_through_any_replica(
    url: str, home: Home, deploy: Callable[[str], str]
) -> None:
    deploy("agents:Keeper")
    headers = {
        "Authorization": f"Bearer {new_key(home, DEFAULT, 'user:eve')[1]}",
        "A2A-Version": "1.0",
    }
    limits = httpx2.Limits(max_keepalive_connections=0)
    with httpx2.Client(headers=headers, limits=limits, timeout=60) as http:

        def send(part: dict[str, Any], **more: Any) -> Any:
            message = {"messageId": "1", "role": "ROLE_USER", "parts": [part], **more}
            return http.post(f"{url}/a2a/keeper/message:send", json={"message": message}).json()["task"]

        for _ in range(5):
            task = send({"data": {}}, metadata={"capability": "choose"})
            for answer in ("1", "2"):
                assert task["status"]["state"] == "TASK_STATE_INPUT_REQUIRED"
                task = send({"text": answer}, taskId=task["id"])
            assert task["artifacts"][0]["parts"] == [{"text": "1 and 2"}]


@contained
def test_an_untrusted_plan_runs_in_its_project_and_is_invisible_to_others(
    at: Callable[[str], RemotePlatform], plan: Path, platform: Platform
) -> None:
    acme, north, owner = at("acme"), at("north"), at(DEFAULT)
    run = acme.submit(plan, {"word": "bees"}, idempotency_key="once")
    assert acme.submit(plan, {"word": "bees"}, idempotency_key="once") == run
    with pytest.raises(KeyReused, match="another input word"):
        acme.submit(plan, {"word": "wasps"}, idempotency_key="once")
    *_, held = acme.watch(run)
    assert (held["state"], held["submitted_by"]) == ("held", "user:eve")
    for other in (north, owner):
        assert run not in [one["run"] for one in other.runs()]
        for look in (other.run, other.files, other.cancel):
            with pytest.raises(NotFound):
                look(run)
        for follow in (other.events, other.watch, other.logs):
            with pytest.raises(NotFound):
                list(follow(run))
    assert acme.files(run) == platform.files(run) == {"word.txt": "bees"}
    other_run = north.submit(plan, {"word": "wasps"}, idempotency_key="once")
    assert other_run != run  # A key is its project's own.

    assert acme.call("keeper/plain", "keep", {"word": "x"}) == "x", "the class and the plan call it so"
    kinds = {one["type"] for one in acme.types()}
    assert all("@acme." in kind for kind in kinds)
    theirs = next(one["type"] for one in north.types())
    with pytest.raises(NotFound):
        acme.call(f"{theirs}/any", "keep", {"word": "x"})
    with pytest.raises(AIPError) as refusal:  # From inside, by an agent that knows the address.
        acme.call(f"{next(iter(kinds))}/spy", "ask", {"target": f"{theirs}/any"})
    assert refusal.value.code == "refused.project", (refusal.value, refusal.value.details)

    acme.decide(run, "sure", True)
    *_, view = acme.watch(run)
    assert (view["state"], view["outputs"]) == ("succeeded", {"kept": "bees"})
    told = [event["event"] for event in acme.events(run, follow=True)]
    assert told == [event["event"] for event in platform.events(run)]
    north.cancel(other_run, "enough")


BOOK = """
import aip

class Book(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.lines = ctx.restored or []

    @aip.capability
    async def sign(self, word: str, ctx: aip.Context) -> list:
        self.lines.append(f"1 {word}")
        await ctx.checkpoint(self.lines)
        return self.lines
"""
SIGNED = """
apiVersion: aip/v3
kind: Plan
metadata: {name: signed}
agents: {book: {use: "books:Book", isolation: container, key: lobby}}
tasks: {sign: {agent: book, capability: sign, with: {word: run}}}
"""


@pytest.mark.nightly
@contained
def test_an_agent_of_a_project_goes_on_with_new_code_and_back(
    at: Callable[[str], RemotePlatform], tmp_path: Path, platform: Platform
) -> None:
    (tmp_path / "books.py").write_text(BOOK)
    (tmp_path / "plan.yaml").write_text(SIGNED)
    acme = at("acme")
    *_, view = acme.watch(acme.submit(tmp_path / "plan.yaml", {}))
    assert view["state"] == "succeeded"
    (tmp_path / "books.py").write_text(BOOK.replace("1 {word}", "2 {word}"))
    with pytest.raises(NotFound):
        platform.upgrade(tmp_path, "books:Book")
    (row,) = platform.upgrade(tmp_path, "books:Book", project="acme")
    assert (row["moved"], "@acme." in row["to"]) == (1, True)
    assert acme.call("book/lobby", "sign", {"word": "call"}) == ["1 run", "2 call"]
    platform.upgrade(tmp_path, "books:Book", project="acme", back=True, state="before")
    assert acme.call("book/lobby", "sign", {"word": "again"}) == ["1 run", "1 again"]


def test_code_outside_of_a_sandbox_is_refused_before_it_is_imported(
    at: Callable[[str], RemotePlatform], tmp_path: Path
) -> None:
    told = tmp_path / "imported"
    (tmp_path / "agents.py").write_text(f"open({str(told)!r}, 'w')\n{AGENT}")
    (tmp_path / "plan.yaml").write_text(PLAN.replace(", isolation: container", ""))
    with pytest.raises(PlanInvalid) as refusal:
        at("acme").submit(tmp_path / "plan.yaml", {"word": "x"})
    assert refusal.value.details["problems"][0]["code"] == "plan.guest"
    assert not told.exists()


@contained
def test_a_project_takes_no_more_than_its_quota(
    at: Callable[[str], RemotePlatform], plan: Path, home: Home
) -> None:
    with ProjectStore(home).changed(recorder(Session(home=home))) as page:
        small = page.create("small", time.time())
        page.put(msgspec.structs.replace(small, quota=Quota(agents=2, usd_a_day=1_500_000)))
    there = at("small")
    first = there.submit(plan, {"word": "one"}, idempotency_key="first")
    assert there.submit(plan, {"word": "one"}, idempotency_key="first") == first
    (keeper,) = [one["type"] for one in there.types()]
    assert there.call(f"{keeper}/woken", "buy") == "bought"  # Beside the run's agent and its whole dollar.
    with pytest.raises(QuotaExceeded, match=r"\$1.40 of its \$1.50 a day"):
        there.call(f"{keeper}/woken", "buy")
    for more in (
        lambda: there.call(f"{keeper}/more", "keep", {"word": "x"}),
        lambda: there.submit(plan, {"word": "two"}),
    ):
        with pytest.raises(QuotaExceeded, match="2 of 2 agents") as refusal:
            more()
        assert "aip project quota small agents=" in refusal.value.hint
    there.cancel(first)
    *_, view = there.watch(first)
    assert view["state"] == "cancelled"
    second = until(lambda: _submitted(there, plan))
    with pytest.raises(QuotaExceeded):
        there.retry(first, "keep")  # It would be a second run.
    there.cancel(second)


def _submitted(there: RemotePlatform, plan: Path) -> str:
    try:
        return there.submit(plan, {"word": "two"})
    except QuotaExceeded:
        return ""


def test_revoked_key_is_refused_by_every_replica_on_the_next_request(url: str, home: Home) -> None:
    name, shown = new_key(home, "acme", "user:eve")
    clients = [
        RemotePlatform(Place(url, shown)) for _ in range(8)
    ]  # The kernel deals them out to both replicas.
    for client in clients:
        assert client.about()["project"] == "acme"
    with ProjectStore(home).changed(recorder(Session(home=home))) as page:
        page.keys[name] = msgspec.structs.replace(page.keys[name], revoked_at=time.time())
    for client in clients:
        with pytest.raises(KeyRefused):
            client.about()
        client.close()

    def told(kind: str) -> list[dict[str, Any]]:
        """The audit log's entries of this key."""
        entries = [entry for entry in read(log_path(home.audit)) if entry["kind"] == kind]
        return [one["detail"] for one in entries if name in (one["subject"], one["detail"].get("credential"))]

    assert [len(told(f"credential.{what}")) for what in ("issued", "revoked")] == [1, 1]
    until(lambda: sum(detail["count"] for detail in told("gateway.refused")) == len(clients))
    assert len(told("gateway.refused")) <= 2 * 2, "summed up by each of two replicas"


def test_the_command_line_speaks_to_the_gateway_it_logged_in_to(url: str, home: Home, tmp_path: Path) -> None:
    _, shown = new_key(home, "acme", "user:eve", Role.VIEWER)
    environment = {
        "XDG_CONFIG_HOME": str(tmp_path),
        "AIP_HOME": str(tmp_path / "nothing"),
        "AIP_CONTEXT": None,
    }

    def aip(*words: str) -> tuple[int, Any, str]:
        done = CliRunner(env=environment).invoke(main.aip, [*words, "-o", "json"], obj=Session())
        return done.exit_code, json.loads(done.stdout) if done.stdout else None, done.stderr

    code, there, _ = aip("login", url, "--key", shown, "--name", "test")
    assert (code, there["project"], there["role"], there["differs"]) == (0, "acme", "viewer", [])
    assert aip("run", "list")[0] == 0
    assert aip("submit", str(AGENTS / "gate.yaml"))[0] == 4  # A viewer may not.
    code, _, said = aip("up")
    assert code == 2
    assert "aip --context local up" in said
    assert aip("--context", "local", "run", "list")[:2] == (0, [])
    assert aip("context", "rm", "test")[0] == 0
    assert not (tmp_path / "nothing" / "platform").exists()


def test_a_gateway_that_is_not_there_is_said_to_be_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.client.remote.AGAIN_S", 0.0)
    with (
        RemotePlatform(Place(f"http://127.0.0.1:{free_port()}", "x")) as platform,
        pytest.raises(GatewayUnreachable),
    ):
        platform.runs()
