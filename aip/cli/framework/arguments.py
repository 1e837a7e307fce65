"""Click parameter types for runs, inputs, durations, times, node counts and budget amounts.

    RUN, RUN/TASK            an id, a unique prefix of an id, or `last`; the shell completes both parts
    -i NAME=VALUE            an input of a plan, or an argument of a capability
    -i NAME=@values.json     the JSON in a file
    -i NAME=@values.yaml     the YAML in a file (.yml too), read like a plan: no tags, no second document, limited aliases
    -i NAME=@notes.txt       the text of any other file, without a byte order mark
    -i NAME=@@handle         the text `@handle`

File paths are relative to the current folder. Inputs are stored in the run's journal, so do not use them to pass secrets. Plans
refer to secrets by name instead (`secret:NAME`).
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
VALUES_MAX = 1_000  # The maximum number of inputs on a command line. More must come from a file.
FILE_MARK = "@"
FILE_BYTES_MAX = DEFAULT_LIMITS.payload_bytes_max  # An input file must fit into one message.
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
    """A run and optionally one of its tasks, as the user typed them. `run` may be abbreviated."""

    run: str
    task: str | None = None

    def find(self, runs: TaskReader) -> str:
        """Return the run's full id. Raises `NotFound`, or `UsageError` if several runs match."""
        return find_run(self.run, runs)


def find_run(typed: str, runs: TaskReader) -> str:
    """Resolve a run id, an abbreviation or `last` to a full run id."""
    from ...orchestration.stored_runs.listing import run_list

    return run_list(runs).named(typed)


class RunAddressType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """Parses `RUN` or `RUN/TASK`. `with_task` sets whether the task is required (True), optional (None) or refused (False)."""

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
        except AIPError, OSError:
            return []  # Offer no completions. The error is reported when the command is run.

    def _completions(self, known: TaskReader, incomplete: str) -> list[CompletionItem]:
        run, slash, task = incomplete.partition("/")
        if slash and self.with_task is not False:
            tasks = known.run(find_run(run, known)).get("tasks") or {}
            names = [name for name in tasks if name.startswith(task)][:COMPLETIONS_MAX]
            return [CompletionItem(f"{run}/{name}", help=str(tasks[name].get("state", ""))) for name in names]
        from ...orchestration.stored_runs.listing import run_list

        runs = run_list(known)
        matching = runs.beginning_with(incomplete, COMPLETIONS_MAX)
        items = [CompletionItem(str(match["run"]), help=_run_help(match)) for match in matching]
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
    """Parses `KEY=VALUE`, split at the first `=`."""

    name = "key=value"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, str]:
        if isinstance(value, tuple):
            return value
        key, equals, raw = str(value).partition("=")
        if not equals or not key.strip():
            self.fail(f"{value!r} is not KEY=VALUE", param, ctx)
        return key.strip(), raw


KEY_VALUE = KeyValueType()


behind_tls_proxy = click.option(
    "--behind-tls-proxy",
    is_flag=True,
    envvar="AIP_BEHIND_TLS_PROXY",
    help="A proxy ends TLS, so the gateway may take plain HTTP beyond loopback (default: AIP_BEHIND_TLS_PROXY).",
)


def option_set(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return one decorator that adds these options to a command. `--help` lists them in this order."""

    def add(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return add


def input_option(
    help: str = "An input of the plan; @FILE for a file's content; repeatable.",
) -> Callable[[F], F]:
    """Return the option `-i NAME=VALUE`, which fills the parameter `inputs` for `collect_inputs`."""
    return click.option("-i", "--input", "inputs", type=KEY_VALUE, multiple=True, help=help)


def work_options(limit: int, *, is_list: bool = True) -> Callable[[F], F]:
    """Add the filters of messages and transcripts, and `--limit`. Only a command that `is_list` gets `--agent` and `--before`."""
    period: dict[str, Any] = {"type": TIME, "default": 0.0, "metavar": "TIME"}
    options = [
        click.option(
            "--agent",
            default="",
            metavar="NAME[/KEY]",
            help="Only those of SERVICE.AGENT, AGENT or SERVICE. A key selects one agent: shop.order/A17.",
        ),
        click.option("--person", metavar="NAME", default="", help="Only those for this person."),
        click.option("--since", "since_s", **period, help="Only those under way since then: 2h, or a date."),
        click.option("--until", "until_s", **period, help="Only those that began up to then."),
        click.option(
            "--limit",
            type=click.IntRange(1),
            default=limit,
            show_default=True,
            help="The maximum number to list.",
        ),
        click.option(
            "--before", metavar="CURSOR", default="", help="Continue a list that ended at its limit."
        ),
    ]
    return option_set(*(options if is_list else options[1:-1]))


side_effects_option = click.option(
    "--allow-side-effects",
    is_flag=True,
    help="Use no sandbox: all that your code does outside of recorded tools and effects really happens, payments too.",
)


# These options decide whether a rehearsal of new code passes.
threshold_options = option_set(
    click.option(
        "--max",
        "at_most",
        type=KEY_VALUE,
        multiple=True,
        help="The most turns of a rehearsal beyond the noise, as 3 or 5%: blocked, actions, approvals, refusals, "
        "failures, unrecorded, skipped (each 0 by default), wording, answers. "
        "The most growth: cost=20%, tokens=20%. Repeatable.",
    ),
    click.option(
        "--min",
        "at_least",
        type=KEY_VALUE,
        multiple=True,
        help="The lowest mean of a scorer, such as polite=0.9. Repeatable.",
    ),
    click.option(
        "--scorer",
        "scorers",
        multiple=True,
        help="FILE.py:NAME of a function, or of an evaluator of pydantic-evals. Repeatable.",
    ),
)


def collect_inputs(pairs: Iterable[tuple[str, str]]) -> dict[str, Any]:
    """Turn `-i` pairs into a dict, replacing each `@FILE` with its content. Raises `UsageError` on a duplicate key."""
    inputs: dict[str, str] = {}
    for key, value in pairs:
        if key in inputs:
            raise UsageError(f"{key!r} is given twice", hint=f"keep one -i {key}=…")
        inputs[key] = value
    if len(inputs) > VALUES_MAX:
        raise UsageError(
            f"more than {VALUES_MAX} values on a command line", hint="put them into a file: -i NAME=@FILE"
        )
    return {key: _input_value(key, value) for key, value in inputs.items()}


def parse_arguments(given: Mapping[str, Any], schema: Mapping[str, Any]) -> dict[str, Any]:
    """Parse command-line values by a capability's input schema: strings stay text, and other types are parsed as JSON.

    The values are not validated here; the agent does that.
    """
    properties = schema.get("properties") or {}
    return {
        key: _parse_argument(key, value, schema_types(properties.get(key), schema))
        if isinstance(value, str)
        else value
        for key, value in given.items()
    }


def parse_value(value: Any) -> Any:
    """Parse a command-line value without a schema: JSON for a number, list, object or boolean, otherwise plain text."""
    if not isinstance(value, str):
        return value
    try:
        parsed = json.loads(value)
    except ValueError:
        return value
    return value if isinstance(parsed, str) or parsed is None else parsed


def text_or_json(value: str, types: Set[str]) -> Any:
    """Parse a value for a parameter that accepts strings: keep the text, unless it is JSON of another allowed type.

    For example, `null` becomes None if the parameter is optional.
    """
    try:
        parsed = json.loads(value, parse_constant=str)
    except ValueError, RecursionError:
        return value
    return parsed if (_JSON_TYPES[type(parsed)] - {"string"}) & types else value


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
    """Return the JSON types that `schema` allows, or an empty set if any type is allowed. `$ref`s resolve in `whole`."""
    types: set[str] = set()
    waiting, definitions = [schema], dict(whole.get("$defs") or {})
    while waiting:
        if not isinstance(node := waiting.pop(), Mapping):
            continue
        declared = node.get("type")
        types.update([declared] if isinstance(declared, str) else declared or ())
        for value in () if declared else (node["const"],) if "const" in node else node.get("enum") or ():
            types |= _JSON_TYPES[type(value)]
        waiting += [*(node.get("anyOf") or ()), *(node.get("oneOf") or ())]
        # Follow each `$ref` only once.
        waiting.append(definitions.pop(str(node.get("$ref", "")).removeprefix("#/$defs/"), None))
    return types


def _example_of(types: set[str]) -> str:
    examples = {"array": "'[1,2]'", "object": "'{\"a\":1}'", "boolean": "true", "null": "null"}
    return next((examples[name] for name in sorted(types) if name in examples), "3")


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
        remedy = "correct it" if stray is None else stray.hint
        raise UsageError(
            f"{name}: {path}:{error.lineno}:{column}: {error.msg}{what}",
            hint=f"{remedy}, or pass the file as text by giving it another file extension",
            input=name,
        ) from None
    # The JSON is nested too deeply, or has an integer with thousands of digits.
    except (RecursionError, ValueError) as error:
        what = "nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise UsageError(f"{name}: {path}: invalid JSON: {what}", input=name) from None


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
    """Parses a budget's `UNIT=AMOUNT` with an integer amount, such as `tokens=500_000`. `usd=2.50` becomes `usd_micro`."""

    name = "unit=amount"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, int]:
        if isinstance(value, tuple):
            return value
        unit, amount = KEY_VALUE.convert(value, param, ctx)
        digits = amount.strip().replace("_", "").replace(",", "")
        if unit.rpartition(".")[2] == "usd":
            from ...base.formats.amounts import usd_micro

            micro = usd_micro(digits)
            if micro is None:
                self.fail(f"{amount!r} is not an amount in USD with at most six decimals", param, ctx)
            return f"{unit}_micro", micro
        if not (digits.isascii() and digits.isdigit()):
            self.fail(f"{amount!r} is not a whole number of {unit}", param, ctx)
        return unit, int(digits)


def budget_of(given: tuple[tuple[str, int], ...], units: tuple[str, ...]) -> dict[str, int]:
    """Turn repeated `--budget` values into a dict. Raises `UsageError` if a unit is repeated or not in `units`."""
    from ...base.formats.amounts import unit_name
    from ...orchestration.budget import AMOUNT_MAX

    if len(dict(given)) < len(given):
        raise UsageError("a unit of the budget is given twice", hint="give each --budget unit once")
    for unit, amount in given:
        if unit not in units:
            raise UsageError(
                f"the budget unit {unit!r} is not counted by this command",
                hint=f"choose from {', '.join(map(unit_name, units))}",
            )
        if amount > AMOUNT_MAX:
            raise UsageError(
                f"the budget of {unit_name(unit)} is too large", hint="leave it out for no limit"
            )
    return dict(given)


class DollarsType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """Parses a dollar amount, such as `2.50`, into micro-dollars."""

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
    """Parses a duration into seconds. The syntax is the same as in plans: `90s`, `30m`, `1h30m`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float) and value:
            return value  # An option's default is already in seconds.
        from ...base.formats.amounts import duration_s

        seconds = duration_s(str(value))
        if not seconds:
            self.fail(f"{value!r} is not a duration; write it like 90s, 30m or 1h30m", param, ctx)
        return float(seconds)


class PercentType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """Parses a whole percentage from `1%` to `100%`. The percent sign is optional."""

    name = "percent"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        digits = str(value).strip().removesuffix("%").rstrip()
        if not (digits.isascii() and digits.isdigit() and 1 <= int(digits[:4]) <= 100):
            self.fail(f"{value!r} is not a share; write 1% to 100%", param, ctx)
        return int(digits)


class TimeType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """Parses a point in time: `2027-01-31T12:00` (local time unless a zone is given), or `36h` for 36 hours ago."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        now = ctx.ensure_object(Session).clock() if ctx is not None else time.time()
        if ago := AGO.fullmatch(str(value)):
            return float(now - int(ago[1]) * UNITS_S[ago[2]])
        try:
            return datetime.fromisoformat(str(value)).timestamp()
        except ValueError, OverflowError, OSError:
            return self.fail(
                f"{value!r} is not a time; write 2027-01-31, 2027-01-31T12:00Z or 36h (ago)", param, ctx
            )


class NodesType(click.ParamType):  # type: ignore[type-arg]  # Generic in newer click only.
    """Parses a node count or range into (minimum, maximum): `3` gives (3, 0), and `0..5` gives (0, 5)."""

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
