"""Whole programs that embed the platform, in which the order of imports and the name of the main module matter."""

import subprocess
import sys

import pytest
from warm_python import WARM_PYTHON

QUOTES = """
import dataclasses, sys, time
import aip

print("imported")

@dataclasses.dataclass
class Quote:
    usd: int

class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def quote(self, ctx: aip.Context) -> bool:
        quote = await ctx.step("price", lambda: Quote(8))
        await ctx.question("Buy?", name="buy")
        return isinstance(quote, Quote)

def main():
    with aip.embed({"metadata": {"name": "shop"}, "agents": {"desk": Desk}}, home="../home") as platform:
        def reach(id, state):
            while (message := platform.message(id))["state"] != state:
                assert not message["ended_at"], message
                time.sleep(0.05)
            return message

        for question in platform.approvals():
            platform.decide_approval(question["id"], answer="yes")
            print(reach(question["message"], "done")["answer"])
        reach(platform.send("shop.desk/a", {}, "quote"), "asking")

if __name__ == "__main__":
    main()
"""
TOOLS = """
import sys, psutil
import aip
from langchain_core.tools import tool

@tool
def refund() -> None:
    "Pay."

class Desk(aip.Agent):
    @aip.capability
    async def now(self, ctx: aip.Context) -> str:
        return str(await ctx.call("tools.clock", "get_current_time", {"timezone": "UTC"}))

clock = {"command": [sys.executable, "clock.py"], "allow": ["get_current_time"]}
plan = {"metadata": {"name": "shop"}, "untrusted": "allow", "tools": {"clock": clock}, "agents": {"desk": Desk}}
with aip.embed(plan, home="../home") as platform:
    print("noon in UTC" in platform.call("shop.desk/a", "now", timeout_s=240))
print(psutil.wait_procs(psutil.Process().children(), timeout=120)[1])
"""
CLOCK = """
from mcp.server.mcpserver import MCPServer

server = MCPServer("clock")

@server.tool()
def get_current_time(timezone: str) -> str:
    return f"noon in {timezone}"

server.run()
"""


def run(folder, *words):
    return subprocess.run([WARM_PYTHON, *words], cwd=folder, capture_output=True, text=True, check=False)


def test_a_class_of_the_main_module_is_the_same_when_that_file_is_imported(tmp_path):
    (folder := tmp_path / "app").mkdir()
    (folder / "quotes.py").write_text(QUOTES)
    runs = [
        run(folder, *words)
        for words in (["quotes.py"], ["-c", "import quotes; quotes.main()"], ["quotes.py"])
    ]
    assert [done.stdout for done in runs] == ["imported\n", *["imported\nTrue\n"] * 2], runs


@pytest.mark.nightly
def test_earlier_tools_need_the_hooks_and_a_tool_server_ends_with_the_platform(tmp_path):
    (folder := tmp_path / "app").mkdir()
    (folder / "clock.py").write_text(CLOCK)
    (folder / "desk.py").write_text(TOOLS)
    assert "'refund' was made before AIP's hooks" in run(folder, "desk.py").stderr
    (folder / "desk.py").write_text("import aip.adapters.hooks" + TOOLS)
    done = run(folder, "desk.py")
    assert done.stdout == "True\n[]\n", done.stderr


def test_a_module_opens_the_platform_during_import_beside_its_database(tmp_path):
    (folder := tmp_path / "app").mkdir()
    opening = """aip.embed({"metadata": {"name": "shop"}, "agents": {"desk": "wsgi:Desk"}}, home="../home").open()"""
    (folder / "wsgi.py").write_text(QUOTES + opening)
    done = run(
        folder, "-c", "import sqlite3; sqlite3.connect('shop.db').execute('create table t(a)'); import wsgi"
    )
    assert done.returncode == 0, done.stderr
    assert not [*(tmp_path / "home").rglob("shop.db")]
    assert not (tmp_path / "home" / "platform" / "platform.json").exists()


POOL = """
import concurrent.futures, multiprocessing, sys
import aip

class Till(aip.Agent):
    @aip.capability
    def pay(self) -> None:
        with open("../ledger", "a") as ledger:
            print("paid", file=ledger)

def embed():
    return aip.embed({"metadata": {"name": "shop"}, "agents": {"till": Till}}, home="../home")

CLIENTS = {
    "embed": lambda: embed().open(),
    "connect": lambda: aip.connect("../home"),
    "lazy": lambda: aip.connect("../home", lazy=True),
}
start_method, client, guard = sys.argv[1:]
if __name__ == "__main__" and client != "embed":
    embed().open()
platform = CLIENTS[client]()
if __name__ == "__main__" or guard == "none":
    platform.call("shop.till/a", "pay")

def pay_in_child():
    platform.call("shop.till/a", "pay")

if __name__ == "__main__":
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(start_method)) as pool:
        pool.submit(pay_in_child).result()
"""


@pytest.mark.parametrize(
    ("start_method", "client", "guard"),
    [
        ("forkserver", "embed", "none"),
        ("spawn", "lazy", "none"),
        ("forkserver", "lazy", "guarded"),
        pytest.param("forkserver", "connect", "none", marks=pytest.mark.nightly),
        pytest.param("spawn", "connect", "guarded", marks=pytest.mark.nightly),
    ],
)
def test_a_process_pool_does_not_repeat_the_requests_of_the_main_script(
    tmp_path, start_method, client, guard
):
    (code := tmp_path / "code").mkdir()
    (code / "main.py").write_text(POOL)
    command = [sys.executable, "main.py", start_method, client, guard]
    done = subprocess.run(command, cwd=code, capture_output=True, text=True, check=False)
    payments, names_guard = (
        len((tmp_path / "ledger").read_text().split()),
        "its requests to AIP" in done.stderr,
    )
    assert (done.returncode, payments, names_guard) == ((1, 1, True) if guard == "none" else (0, 2, False)), (
        done.stderr
    )
