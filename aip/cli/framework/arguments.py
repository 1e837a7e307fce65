"""Types of arguments and options: runs, inputs, durations, times, numbers of nodes, and amounts of a budget.

    RUN, RUN/TASK            an id, a beginning of an id that fits one run only, or `last`; the shell completes both parts
    -i NAME=VALUE            an input of a plan, or an argument of a capability
    -i NAME=@values.json     the JSON in a file
    -i NAME=@values.yaml     the YAML in a file (.yml too), read like a plan: no tags, no second document, limited aliases
    -i NAME=@notes.txt       the text of any other file, without a byte order mark
    -i NAME=@@handle         the text `@handle`

Paths of files are relative to the current folder. Inputs are kept in the run's journal, so they are no way to pass a secret:
plans name secrets instead (`secret:NAME`).
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.shell_completion import CompletionItem

from ...base.ids import LAST
from ...errors import AIPError, NotFound, PlanInvalid, UsageError
from ...storage.settings import DEFAULT_LIMITS
from . import text
from .session import Session

if TYPE_CHECKING:
    from ...client.interface import TaskReader

F = TypeVar("F", bound=Callable[..., Any])

COMPLETIONS_MAX = 50
VALUES_MAX = 1_000  # On a command line; larger inputs come from a file.
FILE_MARK = "@"
FILE_BYTES_MAX = DEFAULT_LIMITS.payload_bytes_max  # The limit of a message.
YAML_ENDINGS = (".yaml", ".yml")
UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_JSON_TYPES: Mapping[type, set[str]] = {
    str: {"string"},
    bool: {"boolean"},
    int: {"integer", "number"},
    float: {"number"},
    list: {"array"},
    dict: {"object"},
    type(None): {"null"},
}
AGO = re.compile(r"(\d{1,9})([smhdw])")


# Runs -----------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RunAddress:
    """A run, and a task of it, as typed. `run` may be an abbreviation."""

    run: str
    task: str | None = None

    def find(self, runs: TaskReader) -> str:
        """The run's id. Raises `NotFound`, or `UsageError` if several runs match."""
        return find_run(self.run, runs)


def find_run(typed: str, runs: TaskReader) -> str:
    """The id of the run that an id, an abbreviation or `last` stands for."""
    from ...orchestration.stored_runs.listing import run_list

    return run_list(runs).named(typed)


class RunAddressType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """`RUN` or `RUN/TASK`. `with_task`: whether the task is required (True), allowed (None) or refused (False)."""

    name = "run"

    def __init__(self, *, with_task: bool | None = None) -> None:
        self.with_task = with_task

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> RunAddress:
        if isinstance(value, RunAddress):
            return value
        run, slash, task = str(value).removeprefix("run/").partition("/")
        if not run or (slash and not task):
            self.fail(f"{value!r} is not a run; write RUN or RUN/TASK", param, ctx)
        if task and self.with_task is False:
            self.fail(f"this takes a run, not one of its tasks: write {run}", param, ctx)
        if not task and self.with_task is True:
            self.fail(f"the task is missing: write {run}/TASK", param, ctx)
        return RunAddress(run, task or None)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        session = ctx.ensure_object(Session)
        try:
            return self._completions(session.client.stored_runs(session.home), incomplete)
        except (AIPError, OSError):
            return []  # The command itself will report the error.

    def _completions(self, known: TaskReader, incomplete: str) -> list[CompletionItem]:
        run, slash, task = incomplete.partition("/")
        if slash and self.with_task is not False:
            tasks = known.run(find_run(run, known)).get("tasks") or {}
            names = [name for name in tasks if name.startswith(task)][:COMPLETIONS_MAX]
            return [CompletionItem(f"{run}/{name}", help=str(tasks[name].get("state", ""))) for name in names]
        from ...orchestration.stored_runs.listing import run_list

        runs = run_list(known)
        matching = runs.beginning_with(incomplete, COMPLETIONS_MAX)
        items = [CompletionItem(str(one["run"]), help=_run_help(one)) for one in matching]
        if LAST.startswith(incomplete) and runs.beginning_with("", 1):
            items.append(CompletionItem(LAST, help="the newest run"))
        return items


def _run_help(run: Mapping[str, Any]) -> str:
    accepted = text.moment(run.get("accepted_at_s"))
    return text.line(f"{run.get('plan', '')}, {run.get('state', '')} {accepted}", 80)


RUN = RunAddressType(with_task=False)
RUN_OR_TASK = RunAddressType()
TASK = RunAddressType(with_task=True)


# Inputs ---------------------------------------------------------------------------------------------------------------


class KeyValueType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """`KEY=VALUE`, divided at the first `=`."""

    name = "key=value"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, str]:
        if isinstance(value, tuple):
            return value
        key, equals, given = str(value).partition("=")
        if not equals or not key.strip():
            self.fail(f"{value!r} is not KEY=VALUE", param, ctx)
        return key.strip(), given


KEY_VALUE = KeyValueType()


def input_option(
    help: str = "An input of the plan; @FILE for a file's content; repeatable.",
) -> Callable[[F], F]:
    """`-i NAME=VALUE`, as the parameter `inputs` for `collect_inputs`."""
    return click.option("-i", "--input", "inputs", type=KEY_VALUE, multiple=True, help=help)


def side_effects_option(command: F) -> F:
    help = "Use no sandbox: all that your code does outside of recorded tools and effects really happens, payments too."
    return click.option("--allow-side-effects", is_flag=True, help=help)(command)


def threshold_options(command: F) -> F:
    """The thresholds and scorers of a rehearsal, as the parameters of `rehearse.Gate`."""
    maximum = (
        "The most turns of a rehearsal beyond the noise, as 3 or 5%: blocked, actions, approvals, refusals, failures, "
        "unrecorded, skipped (each 0 by default), wording, answers. The most growth: cost=20%, tokens=20%."
    )
    for flag, name, kind, help in (
        ("--scorer", "scorers", str, "FILE.py:NAME of a function, or of an evaluator of pydantic-evals."),
        ("--min", "at_least", KEY_VALUE, "The lowest mean of a scorer, such as polite=0.9."),
        ("--max", "at_most", KEY_VALUE, maximum),
    ):
        command = click.option(flag, name, type=kind, multiple=True, help=f"{help} Repeatable.")(command)
    return command


def collect_inputs(pairs: Iterable[tuple[str, str]]) -> dict[str, Any]:
    """The pairs as a mapping, with the content of files that they name. Raises `UsageError` if a key is given twice."""
    found: dict[str, str] = {}
    for key, value in pairs:
        if key in found:
            raise UsageError(f"{key!r} is given twice", hint=f"keep one -i {key}=…")
        found[key] = value
    if len(found) > VALUES_MAX:
        raise UsageError(
            f"more than {VALUES_MAX} values on a command line", hint="put them into a file: -i NAME=@FILE"
        )
    return {key: _input_value(key, value) for key, value in found.items()}


def parse_arguments(given: Mapping[str, Any], schema: Mapping[str, Any]) -> dict[str, Any]:
    """Parse typed text by a capability's input schema: text for a string, else JSON.

    The agent checks whether the values are valid.
    """
    properties = schema.get("properties") or {}
    return {
        key: _parse_argument(key, value, schema_types(properties.get(key), schema))
        if isinstance(value, str)
        else value
        for key, value in given.items()
    }


def parse_value(value: Any) -> Any:
    """Parse typed text without a schema: JSON for a number, list, object, true or false, else the text itself."""
    if not isinstance(value, str):
        return value
    try:
        found = json.loads(value)
    except ValueError:
        return value
    return value if isinstance(found, str) or found is None else found


def text_or_json(value: str, types: Set[str]) -> Any:
    """Typed text for a parameter that takes text: JSON only if it is a value of another of its types, as `null` is."""
    try:
        found = json.loads(value, parse_constant=str)
    except (ValueError, RecursionError):
        return value
    return found if (_JSON_TYPES[type(found)] - {"string"}) & types else value


def _parse_argument(key: str, value: str, types: set[str]) -> Any:
    if "string" in types:
        return text_or_json(value, types)
    try:
        return json.loads(value)
    except ValueError:
        if not types:
            return value
        raise UsageError(
            f"{key} takes {' or '.join(sorted(types))}, not {text.line(value, 60)!r}",
            hint=f"write it as JSON, for example -i {key}={_example_of(types)}",
        ) from None


def schema_types(schema: Any, whole: Mapping[str, Any]) -> set[str]:
    """The JSON types that a part of the `whole` schema allows; empty if it does not restrict them."""
    found: set[str] = set()
    waiting, definitions = [schema], dict(whole.get("$defs") or {})
    while waiting:
        if not isinstance(one := waiting.pop(), Mapping):
            continue
        declared = one.get("type")
        found.update([declared] if isinstance(declared, str) else declared or ())
        for value in () if declared else (one["const"],) if "const" in one else one.get("enum") or ():
            found |= _JSON_TYPES[type(value)]
        waiting += [*(one.get("anyOf") or ()), *(one.get("oneOf") or ())]
        waiting.append(definitions.pop(str(one.get("$ref", "")).removeprefix("#/$defs/"), None))  # Each once.
    return found


def _example_of(types: set[str]) -> str:
    examples = {"array": "'[1,2]'", "object": "'{\"a\":1}'", "boolean": "true", "null": "null"}
    return next((examples[one] for one in sorted(types) if one in examples), "3")


def _input_value(name: str, given: str) -> Any:
    if not given.startswith(FILE_MARK):
        return given
    if given.startswith(FILE_MARK * 2):
        return given[1:]
    if given == FILE_MARK:
        raise UsageError(
            f"{name}=@ names no file", hint=f"write {name}=@FILE, or {name}=@@ for the text `@`", input=name
        )
    path = Path(given[1:]).expanduser()
    content = _read_text(name, path)
    ending = path.suffix.lower()
    if not content.strip() and (ending == ".json" or ending in YAML_ENDINGS):
        raise UsageError(
            f"{name}: {path} is empty", hint="write the value into it, such as [] or {}", input=name
        )
    if ending == ".json":
        return _parse_json(name, path, content)
    return _parse_yaml(name, path, content) if ending in YAML_ENDINGS else content


def _read_text(name: str, path: Path) -> str:
    from ...base.formats.text_file import NotText, decoded

    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        hint = f"for a text that begins with @, write it twice: {name}=@@…"
        raise NotFound(f"{name}: there is no file {path}", hint=hint, input=name) from None
    except OSError as error:
        raise UsageError(f"{name}: cannot read {path}: {error.strerror}", input=name) from None
    if len(data) > FILE_BYTES_MAX:
        raise UsageError(
            f"{name}: {path} is larger than {FILE_BYTES_MAX} bytes",
            hint="pass the path itself, and let an agent read the file",
            input=name,
        )
    try:
        return decoded(data)
    except NotText as error:
        raise UsageError(
            f"{name}: {path}:{error.line}:{error.column}: {error.message}",
            hint=f"{error.hint}; or pass the path itself, and let an agent read the file",
            input=name,
        ) from None


def _parse_json(name: str, path: Path, content: str) -> Any:
    from ...base.formats.text_file import stray_in

    def refuse(constant: str) -> Any:
        raise UsageError(f"{name}: {path}: {constant} is not valid JSON", input=name)

    try:
        return json.loads(content, parse_constant=refuse)
    except json.JSONDecodeError as error:
        stray = stray_in(content.split("\n"), error.lineno)
        column, what = (error.colno, "") if stray is None else (stray.column, f": here is {stray.message}")
        cure = "correct it" if stray is None else stray.hint
        raise UsageError(
            f"{name}: {path}:{error.lineno}:{column}: {error.msg}{what}",
            hint=f"{cure}, or pass the file as text by giving it another ending",
            input=name,
        ) from None
    except (RecursionError, ValueError) as error:  # Deep nesting, or an integer of thousands of digits.
        what = "nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise UsageError(f"{name}: {path}: {what}", input=name) from None


def _parse_yaml(name: str, path: Path, content: str) -> Any:
    from ...orchestration.parse.document import read

    try:
        return read(content.encode(), str(path), DEFAULT_LIMITS).plain()
    except PlanInvalid as error:
        problems = error.details.get("problems") or [{"line": 1, "column": 1, "message": error.message}]
        first = problems[0]
        raise UsageError(
            f"{name}: {path}:{first['line']}:{first['column']}: {first['message']}",
            hint=str(first.get("suggestion") or ""),
            input=name,
        ) from None


# Quantities -----------------------------------------------------------------------------------------------------------


class AmountType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """`UNIT=AMOUNT` of a budget: a whole number, such as `tokens=500_000`; `usd=2.50` becomes `usd_micro`."""

    name = "unit=amount"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, int]:
        if isinstance(value, tuple):
            return value
        unit, given = KEY_VALUE.convert(value, param, ctx)
        digits = given.strip().replace("_", "").replace(",", "")
        if unit.rpartition(".")[2] == "usd":
            from ...base.formats.amounts import usd_micro

            micro = usd_micro(digits)
            if micro is None:
                self.fail(f"{given!r} is not an amount in USD with at most six decimals", param, ctx)
            return f"{unit}_micro", micro
        if not (digits.isascii() and digits.isdigit()):
            self.fail(f"{given!r} is not a whole number of {unit}", param, ctx)
        return unit, int(digits)


def budget_of(given: tuple[tuple[str, int], ...], units: tuple[str, ...]) -> dict[str, int]:
    """The values of a repeated `--budget`, of which only these units are counted. Raises `UsageError`."""
    from ...base.formats.amounts import unit_name
    from ...orchestration.budget import AMOUNT_MAX

    if len(dict(given)) < len(given):
        raise UsageError("a unit of the budget is given twice", hint="give each --budget unit once")
    for unit, amount in given:
        if unit not in units:
            raise UsageError(
                f"{unit!r} is not counted here", hint=f"choose from {', '.join(map(unit_name, units))}"
            )
        if amount > AMOUNT_MAX:
            raise UsageError(
                f"the budget of {unit_name(unit)} is too large", hint="leave it out for no limit"
            )
    return dict(given)


class DollarsType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """An amount of money in dollars, such as `2.50`, in micro-dollars."""

    name = "dollars"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        from ...base.formats.amounts import usd_micro

        micro = usd_micro(str(value).strip().removeprefix("$").replace("_", "").replace(",", ""))
        if micro is None:
            self.fail(f"{value!r} is not an amount in USD with at most six decimals", param, ctx)
        return micro


class DurationType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """A duration in seconds, written as in plans: `90s`, `30m`, `1h30m`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float) and value:
            return value  # A default.
        from ...base.formats.amounts import duration_s

        seconds = duration_s(str(value))
        if not seconds:
            self.fail(f"{value!r} is not a duration; write it like 90s, 30m or 1h30m", param, ctx)
        return float(seconds)


class PercentType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """A whole share from `1%` to `100%`; the sign may be left out."""

    name = "percent"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        digits = str(value).strip().removesuffix("%").rstrip()
        if not (digits.isascii() and digits.isdigit() and 1 <= int(digits[:4]) <= 100):
            self.fail(f"{value!r} is not a share; write 1% to 100%", param, ctx)
        return int(digits)


class TimeType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """A point in time: `2027-01-31T12:00`, in this machine's time zone unless it has one, or `36h` for 36 hours ago."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        now = ctx.ensure_object(Session).clock() if ctx is not None else time.time()
        if ago := AGO.fullmatch(str(value)):
            return float(now - int(ago[1]) * UNITS_S[ago[2]])
        try:
            return datetime.fromisoformat(str(value)).timestamp()
        except (ValueError, OverflowError, OSError):
            return self.fail(
                f"{value!r} is not a time; write 2027-01-31, 2027-01-31T12:00Z or 36h (ago)", param, ctx
            )


class NodesType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """A number of nodes: `3` gives (3, 0), and `0..5` gives (0, 5), a minimum and a maximum."""

    name = "nodes"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, int]:
        few, dots, most = str(value).partition("..")
        if not few.isdecimal() or (dots and not most.isdecimal()) or (dots and not int(few) <= int(most) > 0):
            self.fail(f"{value!r} is not a number of nodes; write it like 3 or 0..5", param, ctx)
        return int(few), int(most or 0)


AMOUNT = AmountType()
DOLLARS = DollarsType()
DURATION = DurationType()
PERCENT = PercentType()
TIME = TimeType()
NODES = NodesType()
