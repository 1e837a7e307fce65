"""A notebook embeds the platform, and a plan may be a mapping."""

import subprocess

import pytest
from notebook_kit import COUNTER, MODELS, PAYER, SETUP, WAITING, notebook_in, version
from warm_python import WARM_PYTHON

EMBED = 'platform = aip.embed(plan, home=".aip").open()'
SESSION = """
import asyncio, threading, aip

seen, lock = [], threading.Lock()

def define(word):
    class Scorer(aip.Agent):
        @aip.capability
        async def score(self) -> str:
            with lock:
                seen.append(word)
            return word
    return Scorer

def refusal(request):
    try:
        request()
    except aip.errors.AIPError as error:
        return error.message

def job(kind):
    tasks, outputs = {"score": {"agent": "scorer", "capability": "score"}}, {"is": "${{ tasks.score.output }}"}
    return {"metadata": {"name": "job"}, "agents": {"scorer": kind}, "tasks": tasks, "outputs": outputs}

plan = {"metadata": {"name": "desk"}, "agents": {"scorer": define("first")}}

async def main():
    async with aip.embed(plan, home="home") as platform:
        assert await platform.call("desk.scorer/a", "score") == "first"
        assert await platform.result(await platform.submit(job(define("second")), {})) == {"is": "second"}
        assert await platform.call(await platform.deploy(define("third")), "score") == "third"
        blocking = aip.connect()
        assert "takes a plan" in refusal(lambda: blocking.submit(3, {}))
        assert "takes an agent's class" in refusal(lambda: blocking.deploy(len))
        assert "cannot run in a sandbox" in refusal(lambda: blocking.deploy(define(""), isolation="container"))

asyncio.run(main())
assert seen == ["first", "second", "third"], "embedded agents share the session's objects"
"""


def test_a_session_without_a_file_embeds_submits_and_deploys_its_classes(tmp_path):
    done = subprocess.run(
        [WARM_PYTHON, "-c", SESSION], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.nightly
def test_classes_that_a_kernel_defines_again_keep_their_states_keys_and_waiting_work(tmp_path):
    def releases():
        return sorted(path.parent.name for path in tmp_path.glob(".aip/code/*/__notebook__.py"))

    with notebook_in(tmp_path) as kernel:
        assert kernel.run(SETUP, MODELS, version(PAYER, "one"), EMBED, "pay('a')") == ["one", 9, 1]
        first = releases()
        assert kernel.run(MODELS, version(PAYER, "one"), EMBED, "pay('a')") == ["one", 9, 2]
        assert releases() == first

        update = "platform.submit(plan, {}, update=True)"
        assert kernel.run(MODELS, version(PAYER, "two"), update, "pay('a')") == ["two", 9, 3]
        second, id = releases(), kernel.run(WAITING, "id")
        assert len(second) == 2

        kernel.restart()
        kernel.run(SETUP, MODELS, version(PAYER, "two"), EMBED)
        assert releases() == second
        assert kernel.run("platform.send_event('go:w')", f"platform.wait({id!r})") == "two"
        assert kernel.run(version(PAYER, "one"), EMBED, "pay('a')") == ["one", 9, 4]

        add = "platform.call(platform.deploy(NotebookCounter, 'ada'), 'add')"
        assert kernel.run(version(COUNTER, "one"), add) == ["one", 1]
        assert kernel.run(version(COUNTER, "two"), add) == ["two", 2]
        assert kernel.run(add) == ["two", 3]
        assert kernel.run("pay('b')") == ["one", 9, 5]

        broken = (
            "platform.submit({**plan, 'agents': {'payer': {'use': Payer, 'node': 'gpu'}}}, {}, update=True)"
        )
        with pytest.raises(AssertionError, match="does not support"):
            kernel.run(version(PAYER, "three"), broken)
        with pytest.raises(AssertionError, match="the new definition is refused"):
            kernel.run(version(PAYER, "three").replace("State = Books", "State = Count"), update)
        assert kernel.run("pay('b')") == ["one", 9, 6]
    assert (tmp_path / "ledger.txt").read_text().split() == ["a", "w", "b"]
    assert not list(tmp_path.glob(".aip/code/*/*.ipynb"))
