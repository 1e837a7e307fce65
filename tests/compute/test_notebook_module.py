"""The module that is made of a notebook's classes: it is stable, works in another process, and has only what they use."""

import json
import os
import subprocess
import sys
import types
from base64 import b64decode

import pytest

import aip
from aip.client import Place, RemotePlatform
from aip.compute import notebook
from aip.errors import UsageError

CELLS = """
import abc, collections, dataclasses, enum, functools, os.path, re, sqlite3, typing, aip, pydantic
from os import environ

UNUSED_KEY, WORDS, token = "sk-" + "unused", {"tea", "cake", "jam", "ham"}, "sk-" + "named-in-a-literal"
PATTERN, T = re.compile("[a-z]+"), typing.TypeVar("T")
Usd = typing.NewType("Usd", int)
type Names = list[str]

class Color(enum.StrEnum):
    RED = "red"

class Point(typing.NamedTuple):
    x: int

class Row(typing.TypedDict):
    id: int

@dataclasses.dataclass(frozen=True)
class Line:
    usd: Usd
    tags: Names = dataclasses.field(default_factory=list)

@pydantic.dataclasses.dataclass
class Note:
    text: str

class Box(pydantic.BaseModel, typing.Generic[T]):
    item: T

class Claim(pydantic.BaseModel):
    id: str
    kind: typing.Literal["token"] = "token"
    color: Color = Color.RED
    lines: list[Line] = []
    parts: list["Claim"] = []
    box: Box[int] | None = None
    row: Row | None = None
    note: Note | None = None

    @pydantic.field_validator("id")
    @classmethod
    def lower(cls, id):
        return id.lower()

class Quoted(pydantic.BaseModel):
    n: int

class Declined(aip.AgentFailed):
    code = "desk.declined"

@functools.cache
def double(n):
    return 2 * n

@aip.transaction(lambda: sqlite3.connect(":memory:"))
def book(connection, usd: int) -> int:
    return usd

def look_up(word: str) -> bool:
    "Look a word up."
    return word in WORDS

class Base(aip.Agent, abc.ABC):
    @aip.capability
    async def name(self) -> str:
        return "base"

class Desk(Base):
    @aip.capability
    async def name(self) -> str:
        return await super().name() + os.path.basename("/desk") + environ.get("NOTEBOOK_SUFFIX", "")

    @aip.capability(durable=True, approval=aip.Approval("role:boss", when="false"))
    async def check(self, claim: Claim, quoted: "Quoted", ctx: aip.Context) -> list:
        if claim.id in {"x", "y", "z"}:
            raise Declined("no")
        line = await ctx.step("line", lambda lines: lines[0], claim.lines)
        return [claim.id, type(line) is Line, double(line.usd), Point(quoted.n).x, bool(PATTERN.match("a")), book.__name__]

class Chat(aip.LLMAgent):
    instructions, tools = "Help.", [look_up]
"""
USE = """
import asyncio, json
from aip.agent import manifest
from aip.testing import platform

async def use():
    async with platform(Desk) as test:
        claim = {"id": "A", "lines": [{"usd": 2}], "parts": [{"id": "B"}], "box": {"item": 1}, "note": {"text": ""}}
        return [await test.call("desk/a", "name"), await test.call("desk/a", "check", claim=claim, quoted={"n": 3})]

from aip.agent.effects import is_transaction
print(json.dumps([asyncio.run(use()), is_transaction(book), manifest(Desk), manifest(Chat)]))
"""
SAVE = """
from aip.compute.notebook import save
open({!r}, "wb").write(save({{"Desk": Desk, "Chat": Chat}}).source)
"""


def run(folder, seed, *cells):
    variables = {**os.environ, "PYTHONHASHSEED": seed}
    command = [sys.executable, "-c", "".join(cells)]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_equal_cells_give_equal_bytes_that_work_in_another_process(tmp_path):
    here = run(tmp_path, "1", CELLS, SAVE.format("fresh"), USE, SAVE.format("used"))
    run(tmp_path, "2", CELLS, SAVE.format("__notebook__.py"))
    source = (tmp_path / "__notebook__.py").read_bytes()
    assert (tmp_path / "fresh").read_bytes() == (tmp_path / "used").read_bytes() == source
    assert b"sk-" not in b64decode(source.split(b'"""')[1])
    there = run(tmp_path, "3", "from __notebook__ import *", USE)
    assert json.loads(there) == json.loads(here)
    assert json.loads(there)[:2] == [["basedesk", ["a", True, 4, 3, True, "book"]], True]


USER = """
class User(aip.Agent):
    limit = LIMIT

    @aip.capability
    async def use(self) -> str:
        return helper() + "TEXT"

def helper():
    return str(thing)
"""


@pytest.fixture
def session(monkeypatch):
    """Return a function that runs a cell in a `__main__` without a file, and returns its class `User`."""
    monkeypatch.setitem(sys.modules, "__main__", main := types.ModuleType("__main__"))

    def define(thing="1", limit="1", text=""):
        cell = f"import aip, threading\nthing = {thing}\n" + USER.replace("LIMIT", limit).replace(
            "TEXT", text
        )
        exec(cell, vars(main))
        return {"User": main.User}

    return define


def test_each_change_of_code_attribute_or_global_changes_the_module(session):
    changes = [{}, {"thing": "2"}, {"limit": "2"}, {"text": "!"}]
    assert len({notebook.save(session(**change)).source for change in changes * 2}) == len(changes)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"thing": "[threading.Lock()]"}, "notebook's thing cannot be sent .* cannot pickle '_thread.lock'"),
        ({"limit": "threading.Lock()"}, r"notebook's User\.limit cannot be sent"),
        ({"thing": "bytes(17 << 20)"}, "thing .* more than 16 MiB"),
        ({"thing": "'-----BEGIN PRIVATE KEY-----' + 'A' * 64"}, "thing .* a private key"),
        ({"thing": "aip.connect('home', lazy=True)"}, "notebook's thing cannot be sent"),
    ],
)
def test_a_value_that_cannot_be_saved_is_refused_by_name_unless_the_agents_run_here(session, change, says):
    with pytest.raises(UsageError, match=says) as refused:
        notebook.save(session(**change))
    assert "on_start" in refused.value.hint
    first, edited = (notebook.save(session(**change, text=text), runs_here=True).source for text in "ab")
    assert first != edited
    assert len(first) < 20_000


def test_an_object_of_another_framework_is_refused_or_makes_each_module_a_new_release(session):
    tool = "type('Tool', (), {'__module__': 'langchain_core.tools'})()"
    with pytest.raises(UsageError, match="a Tool of another framework"):
        notebook.save(classes := session(tool))
    assert notebook.save(classes, runs_here=True).source != notebook.save(classes, runs_here=True).source


def test_a_module_of_other_versions_is_not_loaded():
    with pytest.raises(UsageError, match=r"saved by AIP 0\.0\.1"):
        notebook.load({}, "AIP 0.0.1 on Python 3.13", "")


def test_a_gateway_gets_a_plan_as_a_mapping_but_no_class_of_a_notebook(session, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sent = []
    monkeypatch.setattr(
        RemotePlatform, "_post", lambda _, path, body, **__: sent.append(body) or {"run": "r"}
    )
    with RemotePlatform(Place("http://gateway.invalid", "key")) as platform:
        with pytest.raises(UsageError, match="User cannot be sent to a gateway") as refused:
            platform.submit({"metadata": {"name": "desk"}, "agents": {"user": session()["User"]}}, {})
        assert "%%writefile" in refused.value.hint
        with pytest.raises(aip.errors.Unavailable, match="deploy works only"):
            platform.deploy(session()["User"])
        platform.submit({"metadata": {"name": "desk"}, "agents": {"user": "agents:User"}}, {})
    assert [json.loads(body["plan"])["agents"] for body in sent] == [{"user": {"use": "agents:User"}}]
