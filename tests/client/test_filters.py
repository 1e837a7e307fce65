"""Each filter for a state or a kind refuses an unknown one, and names those that exist.

The filters are found in the SDK's signatures, in the routes' parameters and in the commands' options, so a new one is tested too.
"""

import asyncio
import inspect
import re
import sys
from annotationlib import Format
from functools import partial
from pathlib import Path

import click
import pytest
from fastapi.testclient import TestClient
from finding_kit import printed, typed, write_shop

import aip
from aip.cli.main import aip as command_line
from aip.client import Place, RemotePlatform
from aip.errors import UsageError
from aip.gateway.app import application
from aip.governance.audit import kinds
from aip.messaging import causes

FILTERS = {"state", "states", "kind", "kinds", "rating", "cause"}
ERASE = "erase"  # Its `states` are agents' addresses, and no filter.
OTHERS = {
    (ERASE,),
    ("retry",),
}  # The second needs a task with items, and then selects as `aip run items` does.
# Each list of states or kinds has one of these, and no other part of an error has.
KNOWN = ("outage", "failed", "abandoned", "good", "effect", "tools", "before", "24h", "true", "csv", "answer")
UNKNOWN = ["nonsense", "FAILED"]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("filters") / "home"


@pytest.fixture(scope="module")
def shop(home):
    with aip.embed(write_shop(home.parent / "app", "sieve"), home=home) as platform:
        yield platform
    sys.modules.pop("sieve_agents", None)


@pytest.fixture(scope="module")
def web(shop, home):
    headers = {"Authorization": f"Bearer {printed(home, 'project', 'key', 'default', '--deploy')['key']}"}
    with TestClient(application(shop.home), "http://localhost", headers=headers) as client:
        yield client


def names_the_known_ones(text):
    return any(known in text for known in KNOWN)


def filters_of(client):
    for name, method in inspect.getmembers(type(client), inspect.isfunction):
        if not name.startswith("_") and name != ERASE:
            parameters = inspect.signature(method, annotation_format=Format.STRING).parameters
            yield from ((name, word) for word in FILTERS.intersection(parameters))


@pytest.mark.parametrize("unknown", UNKNOWN)
async def test_each_method_of_each_client_refuses_it(shop, home, web, unknown):
    key = web.headers["Authorization"].removeprefix("Bearer ")
    remote = RemotePlatform(Place("http://localhost", key), transport=web._transport)
    staff = shop.as_user(7, app="sieve", role="approver")
    needed = {"rehearse": [home.parent / "app" / "plan.yaml"], "upgrade": [home.parent / "app"]}
    needed |= {"decide_inbox": ["deny"], "redo_messages": ["amount"]}
    needed |= {"items": [run := shop.runs()[0]["run"]], "export_items": [run, home.parent / "items.csv"]}
    assert len(list(filters_of(shop))) >= 7
    async with aip.AsyncPlatform(home) as awaited:
        for client in shop, remote, staff, awaited:
            for name, word in filters_of(client):
                value = [unknown] if word.endswith("s") else unknown
                request = partial(getattr(client, name), *needed.get(name, ()), **{word: value})
                with pytest.raises(UsageError) as refused:
                    await (request() if client is awaited else asyncio.to_thread(request))
                assert names_the_known_ones(f"{refused.value} {refused.value.hint}"), (client, name, word)


@pytest.mark.parametrize("unknown", UNKNOWN)
def test_each_route_refuses_it(shop, web, unknown):
    run, tried = shop.runs()[0]["run"], 0
    for path, operations in web.get("/openapi.json").json()["paths"].items():
        for parameter in operations.get("get", {}).get("parameters", ()):
            name, is_flag = parameter["name"], parameter["schema"].get("type") == "boolean"
            if name in {*FILTERS, "period", "format"} or (
                is_flag and "{" not in path and "/inbox/" not in path
            ):
                answer, tried = web.get(path.replace("{run}", run), params={name: unknown}), tried + 1
                assert answer.status_code == 400, (path, name, answer.text)
                assert names_the_known_ones(answer.json()["hint"]), (path, name)
    assert tried >= 15


def commands(command, words=()):
    yield words, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*words, name))


@pytest.mark.parametrize("unknown", UNKNOWN)
def test_each_command_refuses_it(shop, home, unknown):
    tried = 0
    for words, command in commands(command_line):
        for option in command.params:
            # Click refuses a value that is not among an option's choices.
            if option.name in FILTERS and words not in OTHERS and not isinstance(option.type, click.Choice):
                needed = ["--out", str(home.parent / "export.jsonl")] if words == ("audit", "export") else []
                needed += ["--not-happened"] * (words == ("inbox", "resolve"))
                needed += ["--from", "amount"] * (words == ("messages", "redo"))
                needed += ["last"] * (words in {("run", "items"), ("run", "export")})
                done, tried = typed(home, *words, *needed, option.opts[0], unknown), tried + 1
                assert done.exit_code == 2, (words, done.output)
                assert names_the_known_ones(done.stderr), (words, done.output)
    assert tried >= 5


def test_a_misspelt_event_is_refused_with_those_of_its_family(shop, home):
    done = typed(home, "audit", "query", "--kind", "effect.dnoe")
    assert (done.exit_code, "effect.done" in done.stderr) == (2, True)


def found_in_source(pattern):
    package = Path(aip.__file__).parent
    files = [*package.rglob("*.py"), *(package.parent / "actors").rglob("*.py")]
    return {name for file in files for name in re.findall(pattern, file.read_text(encoding="utf-8"))}


def test_the_lists_have_every_kind_and_every_code_of_the_source():
    written = found_in_source(r'(?:(?<!ctx)\.|\b_)(?:note|record|audit)\(\s*(?:session, )?"(\w+\.[\w.]+)"')
    codes = found_in_source(r'\n    code = "(\w+\.[\w.]+)"')
    assert len(written) > 100
    assert written - set(kinds.KINDS) == set()
    assert len(codes) > 100
    assert codes - set(causes.CAUSES) == set()


def test_the_audit_log_takes_a_kind_that_has_not_occurred(shop, home):
    assert printed(home, "audit", "query", "--kind", "council.decided", "--kind", "supervis") == []
