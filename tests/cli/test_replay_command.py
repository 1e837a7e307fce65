"""`aip run replay`: a run from its journal, and an attempt of a task."""

import io
import json
import random
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from platform_double import T0

from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, folder, write_spec
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.compute.bundle import pack
from aip.errors import AgentFailed, ErrorRecord, to_record
from aip.orchestration.machine import run_events as ev, run_messages as cmd, run_messages as inp
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.parse import parse
from aip.orchestration.views.run_view import view
from aip.runtime import codec
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.runtime.state.checkpoint_records import ActivationRecord, EffectRecord, StateRecord, encode_record
from aip.storage.settings import DEFAULT_LIMITS, Home

RUN = "r-01m827981bz8swk3eh"
WORKER, HELPER, MODEL = "worker@0123456789ab", "helper@0123456789ab", "model-agent@fedcba987654"
SOURCE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: halves}
inputs:
  count: {type: integer}
defaults:
  retry: {attempts: 2, backoff: {initial: 1s, jitter: 0}, on: [any]}
agents:
  worker: {use: "agents:Worker"}
  helper: {use: "agents:Helper"}
tasks:
  numbers: {agent: worker, capability: numbers, with: {count: "${{ inputs.count }}"}}
  halve:
    for_each: "${{ tasks.numbers.output }}"
    agent: worker
    capability: halve
    with: {number: "${{ item }}"}
  total: {agent: worker, capability: total, with: {numbers: "${{ tasks.numbers.output }}"}}
  relay: {agent: worker, capability: relay, with: {number: 4}}
  pay: {agent: worker, capability: pay, with: {amount: 5}}
  think: {agent: worker, capability: think}
"""
AGENTS = """
import aip


class Worker(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.base = ctx.restored or 0

    @aip.capability
    async def numbers(self, count: int) -> list[int]:
        print("counting")
        return list(range(count))

    @aip.capability
    def halve(self, number: int) -> int:
        if number == 2:
            raise ValueError("two is too few")
        return number // 2

    @aip.capability
    async def total(self, numbers: list[int]) -> int:
        whole = sum(numbers)
        return self.base + whole

    @aip.capability
    async def relay(self, number: int, ctx: aip.Context) -> int:
        return await ctx.call("helper", "double", {"number": number})

    @aip.capability
    async def pay(self, amount: int, ctx: aip.Context) -> str:
        return await ctx.effect("pay", lambda: open("/nonexistent/paid", "w"))

    @aip.capability
    async def think(self, ctx: aip.Context) -> str:
        return await ctx.call("models.writer", "chat", {"messages": []})


class Helper(aip.Agent):
    @aip.capability
    async def double(self, number: int) -> int:
        return 2 * number
"""
TWO = ErrorRecord("agent.failed", "ValueError: two is too few", True)
ANSWERS: dict[str, Callable[[Any], Any]] = {
    "numbers": lambda given: list(range(given["count"])),
    "halve": lambda given: TWO if given["number"] == 2 else given["number"] // 2,
    "total": lambda given: sum(given["numbers"]),
    "relay": lambda given: 8,
    "pay": lambda given: "receipt 7",
    "think": lambda given: "hm",
}


def recorded(
    home: Home, tmp_path: Path, source: str = SOURCE, answers: Any = None, count: int = 3
) -> RunMachine:
    """A run on disk as its process leaves it: spec, journal, last view; its agents' answers are `answers`."""
    code = tmp_path / "plan"
    code.mkdir(exist_ok=True)
    (code / "agents.py").write_text(AGENTS)
    _, place = pack(code, home.code)
    own = PoolUse(
        PoolSpec("0123456789ab", {WORKER: "agents:Worker", HELPER: "agents:Helper"}, str(place)),
        {WORKER: {"capabilities": dict.fromkeys(ANSWERS)}},
    )
    ours = PoolUse(PoolSpec("fedcba987654", {MODEL: "aip.models.agent:ModelAgent"}, ""), {})
    types = {"worker": WORKER, "helper": HELPER, "models.writer": MODEL}
    inputs = codec.encode({"count": count})
    write_spec(home, RunSpec(RUN, source.encode(), "plan.yaml", inputs, types, [own, ours], "user:ada", T0))
    machine = RunMachine(
        parse(source.encode(), "plan.yaml", DEFAULT_LIMITS), load=no_artifacts, rng=random.Random(1)
    )
    journal = Journal(DiskStorage(folder(home, RUN) / "journal", holder="test"))
    steps = [machine.accept(RUN, source, inputs, "user:ada", T0)]
    waiting: list[cmd.Dispatch] = []
    for second in range(100):
        for step in steps:
            journal.append_many((1, ev.encode(event)) for event in step.events)
            waiting += [one for one in step.commands if isinstance(one, cmd.Dispatch)]
        if not waiting and machine.run.state is not None and machine.run.state.terminal:
            break
        reports, waiting = [answered(one, answers or ANSWERS) for one in waiting], []
        steps = [machine.handle_all([*reports, inp.Tick()], T0 + second + 1)]
    journal.close()
    shown = {**view(machine), "outputs": None, "plan_file": "plan.yaml", "version": 9, "fsyncs": 3}
    shown["outputs"] = machine.outputs() if str(machine.run.state) == "succeeded" else None
    (folder(home, RUN) / "view.json").write_text(json.dumps(shown))
    return machine


def no_artifacts(ref: Any) -> Any:
    raise AssertionError(f"nothing here is large enough to be an artifact: {ref}")


def answered(one: cmd.Dispatch, answers: Any) -> inp.Input:
    value = answers[one.capability](one.arguments)
    if isinstance(value, ErrorRecord):
        return inp.Failed(one.attempt, one.lease, value)
    return inp.Succeeded(one.attempt, one.lease, codec.encode(value))


def shard(home: Home, *records: Any) -> None:
    """Write records to the checkpoint shard's journal."""
    journal = Journal(DiskStorage(home.state / "checkpoint-0", holder="test"))
    journal.append_many((1, encode_record(record)) for record in records)
    journal.close()


@pytest.fixture
def typed(home: Home, tmp_path: Path) -> Callable[..., Result]:
    """Types a command about the recorded run, with no platform there."""
    recorded(home, tmp_path)

    def type_words(words: str) -> Result:
        session = Session(home=home, clock=lambda: T0 + 60)
        return CliRunner().invoke(aip, words.split(), obj=session)

    return type_words


Type = Callable[..., Result]


# A run


def test_each_event_has_its_changes_and_consequences(typed: Type) -> None:
    result = typed("run replay last")
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    assert "run_accepted" in lines[0]
    assert "run new -> accepted" in lines[0]
    assert any("numbers running -> succeeded  can start now: halve, total" in line for line in lines)
    assert any("calls halve of worker.0" in line for line in lines)
    assert any("two is too few; next attempt in 1.0 s" in line for line in lines)
    assert "the journal gives the stored view" in result.stderr


def test_replay_steps_are_available_as_json(typed: Type) -> None:
    found = json.loads(typed("run replay last -o json").stdout)
    assert found["verified"] is True
    assert found["arguments_checked"] == len(
        [one for one in found["steps"] if one["event"] == "attempt_started"]
    )
    lines = typed("run replay last -o ndjson").stdout.splitlines()
    assert [json.loads(line) for line in lines] == found["steps"]


def test_a_view_that_differs_from_the_journal_exits_with_8_and_says_where(typed: Type, home: Home) -> None:
    path = folder(home, RUN) / "view.json"
    path.write_text(path.read_text().replace('"state": "failed"', '"state": "succeeded"', 1))
    result = typed("run replay last")
    assert result.exit_code == 8
    assert 'view.state  "succeeded" | "failed"' in result.stderr
    assert json.loads(typed("run replay last -o json").stdout)["verified"] is False


def test_replay_ignores_view_fields_added_by_other_versions(typed: Type, home: Home) -> None:
    path = folder(home, RUN) / "view.json"
    shown = json.loads(path.read_text())
    del shown["efficiency"]
    path.write_text(json.dumps(shown))
    assert typed("run replay last").exit_code == 0


def test_a_plan_changed_after_the_run_fails_verification(typed: Type, home: Home, tmp_path: Path) -> None:
    import msgspec

    from aip.actors.records.run_spec import read_spec

    spec = read_spec(home, RUN)
    write_spec(home, msgspec.structs.replace(spec, plan_source=spec.plan_source + b"# touched\n"))
    assert typed("run replay last").exit_code == 8


def test_an_event_that_cannot_follow_exits_with_8(typed: Type, home: Home) -> None:
    journal = Journal(DiskStorage(folder(home, RUN) / "journal", holder="test"))
    journal.append(1, ev.encode(ev.TaskReady(T0 + 99, "numbers", 1)))
    journal.close()
    assert typed("run replay last").exit_code == 8


def test_the_next_steps_of_an_unfinished_run_are_shown(typed: Type, home: Home) -> None:
    for path in (folder(home, RUN) / "journal").iterdir():
        path.unlink()
    (folder(home, RUN) / "view.json").unlink()
    journal = Journal(DiskStorage(folder(home, RUN) / "journal", holder="test"))
    machine = RunMachine(
        parse(SOURCE.encode(), "plan.yaml", DEFAULT_LIMITS), load=no_artifacts, rng=random.Random(1)
    )
    step = machine.accept(RUN, SOURCE, codec.encode({"count": 3}), "user:ada", T0)
    journal.append_many((1, ev.encode(event)) for event in step.events)
    journal.close()
    result = typed("run replay last")
    assert result.exit_code == 0
    assert "if it is resumed now, it starts with attempt_fenced" in result.stderr


# A task


def test_a_task_with_the_same_outcome_is_reported(typed: Type) -> None:
    result = typed("run replay last/numbers -o json")
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert found["arguments"] == {"count": 3}
    assert found["agent"] == f"{WORKER}/{RUN}.worker.0"
    assert found["idempotency_key"] == f"{RUN}/numbers/0"
    assert found["recorded"] == found["replayed"] == {"state": "succeeded", "value": [0, 1, 2]}


def test_output_of_the_agent_goes_to_stderr(typed: Type) -> None:
    result = typed("run replay last/numbers")
    assert "counting" in result.stderr
    assert "counting" not in result.stdout


def test_without_a_unit_the_failed_one_is_replayed(typed: Type) -> None:
    result = typed("run replay last/halve")
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith(f"halve unit 2 attempt 2  {WORKER}")
    assert "agents.py:" in result.stdout
    assert typed("run replay last/halve/1").exit_code == 0
    assert json.loads(typed("run replay last/halve --attempt 1 -o json").stdout)["attempt"] == 1


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("run replay last/halve/9", "its units are 0, 1, 2"),
        ("run replay last/halve/2 --attempt 7", "its attempts are 1, 2"),
        ("run replay last/halve/x", "units are numbered from 0"),
        ("run replay last/halves", "halve"),
        ("run replay last --pdb", "--pdb and --attempt need a task"),
        ("run replay last/halve --pdb -o json", "leave out -o"),
    ],
)
def test_an_invalid_replay_is_a_usage_error(words: str, told: str, typed: Type) -> None:
    result = typed(words)
    assert result.exit_code == 2, result.output
    assert told in result.stderr


def test_another_result_than_the_recorded_exits_with_1_and_shows_where(
    home: Home, tmp_path: Path, typed: Type
) -> None:
    shard(
        home,
        ActivationRecord(f"{WORKER}/{RUN}.worker.0", 1, "cell-1"),
        StateRecord(f"{WORKER}/{RUN}.worker.0", codec.encode(100)),
    )
    result = typed("run replay last/total")
    assert result.exit_code == 1
    assert "$.value  3 | 103" in result.stdout  # It began from the checkpoint that is on record.
    assert "the outcome differs from that in the run" in result.stderr


def test_other_agents_of_the_plan_answer_by_their_names(typed: Type) -> None:
    assert json.loads(typed("run replay last/relay -o json").stdout)["replayed"]["value"] == 8


def test_an_effect_is_answered_from_its_record(typed: Type, home: Home) -> None:
    address = f"{WORKER}/{RUN}.worker.0"
    shard(
        home,
        ActivationRecord(address, 3, "cell-1"),
        EffectRecord(address, f"pay:{RUN}/pay/0", "begun"),
        EffectRecord(address, f"pay:{RUN}/pay/0", "done", codec.encode("receipt 7")),
    )
    result = typed("run replay last/pay -o json")
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert found["effects_answered"] == [f"pay:{RUN}/pay/0"]
    assert found["replayed"]["value"] == "receipt 7"


def test_an_effect_that_is_not_on_record_is_refused_and_not_performed(typed: Type) -> None:
    found = json.loads(typed("run replay last/pay -o json").stdout)
    assert found["replayed"]["code"] == "refused.not_replayed"
    assert found["effects_refused"] == [f"pay:{RUN}/pay/0"]


def test_a_model_is_not_asked_again(typed: Type) -> None:
    found = json.loads(typed("run replay last/think -o json").stdout)
    assert found["replayed"]["code"] == "refused.not_replayed"
    assert "its answers are not recorded" in found["replayed"]["message"]


def test_replay_uses_the_runs_stored_code(typed: Type, tmp_path: Path) -> None:
    (tmp_path / "plan" / "agents.py").write_text("raise AssertionError('this is the edited one')")
    assert typed("run replay last/numbers").exit_code == 0


def test_replay_without_the_runs_code_is_a_usage_error(typed: Type, home: Home) -> None:
    for path in sorted(home.code.rglob("*"), reverse=True):
        path.rmdir() if path.is_dir() else path.unlink()
    result = typed("run replay last/numbers")
    assert result.exit_code == 2
    assert "the code of this run is gone" in result.stderr


# At the debugger


class Terminal:
    """The streams through which a debugger reads and writes under click's runner."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._patch = monkeypatch
        self.shown = io.StringIO()
        monkeypatch.setattr(sys, "__stdout__", self.shown)

    def type(self, *lines: str) -> None:
        self._patch.setattr(sys, "__stdin__", io.StringIO("".join(f"{line}\n" for line in lines)))


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> Terminal:
    return Terminal(monkeypatch)


def test_pdb_stops_at_the_first_line_of_a_successful_task(typed: Type, terminal: Terminal) -> None:
    terminal.type("p numbers", "n", "p whole + 39", "c")
    result = typed("run replay last/total --pdb")
    assert result.exit_code == 0, result.output
    shown = terminal.shown.getvalue()
    assert "-> whole = sum(numbers)" in shown
    assert "[0, 1, 2]" in shown
    assert "42" in shown
    assert "the same outcome as in the run" in result.stderr


def test_pdb_stops_at_the_exception_with_its_variables(typed: Type, terminal: Terminal) -> None:
    terminal.type("p number + 40", "q")
    result = typed("run replay last/halve/2 --pdb")
    assert result.exit_code == 0, result.output
    shown = terminal.shown.getvalue()
    assert '-> raise ValueError("two is too few")' in shown
    assert "42" in shown


def test_quitting_the_debugger_ends_the_replay(typed: Type, terminal: Terminal) -> None:
    terminal.type("q")
    result = typed("run replay last/total --pdb")
    assert result.exit_code == 130
    assert "recorded" not in result.stdout


def test_pdb_does_not_start_without_an_exception(typed: Type, home: Home, tmp_path: Path) -> None:
    failing = {**ANSWERS, "total": lambda given: TWO}
    for path in (folder(home, RUN) / "journal").iterdir():
        path.unlink()
    recorded(home, tmp_path, answers=failing)
    result = typed("run replay last/total --pdb")
    assert result.exit_code == 1
    assert "no exception was raised this time" in result.stderr


def test_an_error_of_the_agents_own_compares_by_code_and_message() -> None:
    from aip.cli.run.replay.attempt import outcome

    mine = to_record(AgentFailed("x", location="a.py:3"))
    elsewhere = to_record(AgentFailed("x", location="b.py:9"))
    assert outcome(None, mine) == outcome(None, elsewhere)
