"""Reads the inputs of `type: table`, and checks every row against the capabilities that will get it, before a run begins.

A table is given as a list of rows, as a path, or as a file that a client has attached: `{"file": NAME, "base64": CONTENT}`. Only
a submission on the platform's own machine may name a path. The run stores the converted rows, and never reads the file again.

The types come from the agents' manifests, so no code of the plan runs here, and an author's own validators do not either. For a
task with `for_each: ${{ inputs.NAME }}`:

    in `with`                    what is checked
    claim: ${{ item }}           each column is a field of the parameter `claim`
    amount: ${{ item.amount }}   the column `amount` has the type of the parameter
    any other expression         its value for each row, unless it reads the result of a task

A parameter that takes the whole table as a list of models gives it types too.
The input's own `properties` give types to further columns. Any other column stays text. A column that a model lacks is left out
with a warning. It is a mistake if a field has no column, since the field's default might then replace the file's values.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ...base.formats.json_schema import UNKNOWN, resolved, violations, with_definitions
from ...base.formats.table_writers import unguarded
from ...base.formats.text_file import nearest
from ...documents.reader import FILE_BYTES_MAX
from ...documents.table import (
    EXPORT_COLUMNS,
    Fault,
    Table,
    TableInvalid,
    TableOptions,
    column_key,
    of_records,
    read_table,
)
from ...documents.table_doubts import split_amounts, totals
from ...documents.table_values import DATES, NUMBERS, Column, Mistake
from ...errors import AIPError
from ...runtime import codec
from ..expressions.expression import Template
from ..plan import InputSpec, Plan, TaskSpec

MISTAKES_MAX = 20  # The most mistakes that an error lists. The others are counted.
STORED_BYTES_MAX = 64 * 2**20  # A run's inputs travel to the orchestrator in one packet.
CELL_CHARS_MAX = 40  # A mistake quotes this much of its cell.

_EMPTY = "is empty"

Manifests = Mapping[str, Mapping[str, Any]]


def attached(plan: Plan, inputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the inputs with the content of each table's file in place of its path, for a platform on another machine."""
    files = {
        name: {"file": Path(path).name, "base64": base64.b64encode(_content(Path(path))).decode()}
        for name, path in inputs.items()
        if name in plan.tables and isinstance(path, str | Path)
    }
    return {**inputs, **files}


def with_tables(
    plan: Plan,
    values: Mapping[str, Any],
    manifests: Manifests,
    folder: Path | None = None,
    *,
    reads_paths: bool = False,
) -> tuple[dict[str, Any], list[str]]:
    """Return the values of `resolve_inputs` with the checked rows of each table, and warnings. Raises `TableInvalid`.

    `folder` has the plan, and so the files of defaults.
    """
    values, warnings = dict(values), list[str]()
    for name, spec in plan.inputs.items():
        if spec.table is not None and (values.get(name) is not None or spec.default is not None):
            uses, options = _Uses.of(plan, spec, manifests), TableOptions(**spec.table)
            wanted = {column_key(options.columns.get(key, key)) for key in uses.fields}
            given = values.get(name)
            if given is None:
                given = _default_file(spec, folder) if isinstance(spec.default, str) else spec.default
            elif isinstance(given, str) and reads_paths:
                given = Path(given)
            rows = _Rows(_table(name, given, options, wanted), uses, options)
            values[name] = rows.converted(is_python=isinstance(given, list))
            rows.check_computed(values, name)
            for _, message in violations(values[name], {**spec.schema, "items": True}):
                raise TableInvalid(f"{rows.table.name} {message}", hint=f"see inputs.{name} in the plan")
            if (size_bytes := len(codec.encode_record(values))) > STORED_BYTES_MAX:
                raise TableInvalid(
                    f"{rows.table.name} is too large: its rows take {size_bytes >> 20} MiB, limit {STORED_BYTES_MAX >> 20}",
                    hint="split it, or list the columns that no task needs under the input's `ignore`",
                )
            warnings += rows.warnings
            if uses.unchecked and manifests and not spec.schema["items"].get("properties"):
                warnings.append(
                    f"{rows.table.name}: the rows are not checked for {', '.join(uses.unchecked)}, where cells may "
                    f"stay text; give the columns their types under inputs.{name}.properties"
                )
    return values, warnings


def _default_file(spec: InputSpec, folder: Path | None) -> Path:
    if folder is None or not (path := (folder / str(spec.default)).resolve()).is_relative_to(
        folder.resolve()
    ):
        raise TableInvalid(
            f"the default of input {spec.name} cannot be read here",
            hint="give the rows; a default is a file in the folder of the plan that is submitted",
        )
    return path


def _content(path: Path) -> bytes:
    try:
        with path.expanduser().open("rb") as file:
            return file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", "") or error
        raise TableInvalid(
            f"cannot read the table {str(path)[:200]!r}: {reason}",
            hint="give the path of its file, without @",
        ) from None


def _table(name: str, given: Any, options: TableOptions, wanted: set[str]) -> Table:
    match given:
        case Path():
            return read_table(_content(given), given.name, options, wanted)
        case list():
            return of_records(f"input {name}", enumerate(given), "index")
        case {"file": str(file), "base64": str(content)}:
            try:
                return read_table(base64.b64decode(content, validate=True), file, options, wanted)
            except binascii.Error:
                raise TableInvalid(f"the content of input {name} is not base64") from None
    raise TableInvalid(
        f"input {name} is not a table, and no path can be read here",
        hint='give a list of rows, or {"file": NAME, "base64": CONTENT}',
    )


@dataclass(slots=True)
class _Field:
    columns: list[Column] = field(default_factory=list)  # The first converts a cell, and all check its value.
    is_required: bool = False  # Whether each row needs this key.
    defaults: list[Any] = field(default_factory=list)

    @property
    def has_default(self) -> bool:
        """Whether the capabilities that give this field a default agree on it."""
        return bool(self.defaults) and all(default == self.defaults[0] for default in self.defaults)


@dataclass(slots=True)
class _Uses:
    """The demands that a plan makes of one table's rows."""

    fields: dict[str, _Field] = field(default_factory=dict)
    # The names of the fields of each model that gets a whole row, and takes no other fields.
    models: list[set[str]] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)  # The tasks whose use of the rows has no known types.
    computed: list[tuple[TaskSpec, str, Template, Any]] = field(default_factory=list)

    @classmethod
    def of(cls, plan: Plan, spec: InputSpec, manifests: Manifests) -> _Uses:
        uses = cls()
        uses._object(spec.schema["items"], is_open=True)
        for task in (*plan.tasks.values(), *plan.closing.values()):
            uses._task(task, spec, manifests)
        return uses

    def _task(self, task: TaskSpec, spec: InputSpec, manifests: Manifests) -> None:
        agents = (
            task.vote.voters if task.vote else task.market.bidders if task.market else (task.agent or "",)
        )
        offered = (manifests.get(agent, {}).get("capabilities", {}) for agent in dict.fromkeys(agents))
        schemas = [known[task.capability].get("input", True) for known in offered if task.capability in known]
        whole = ("inputs", spec.name)
        for schema in schemas if isinstance(task.arguments.source, Mapping) else ():
            for key, below in _members(schema):
                if _path(Template(task.arguments.source.get(key))) == whole:
                    self._object(with_definitions(_model(below).get("items", True), schema))
        if task.for_each is None or ".".join(whole) not in task.for_each.references:
            return
        is_direct = _path(task.for_each) == whole
        if not (is_direct and schemas):
            self.unchecked.append(task.name)
        if not is_direct:
            return
        for schema in schemas or [True]:
            self._argument(task, "with", task.arguments.source, schema)
        if task.idempotency_key is not None:
            self._argument(task, "idempotency_key", task.idempotency_key.source, True)

    def _argument(self, task: TaskSpec, name: str, source: Any, schema: Any) -> None:
        if isinstance(source, Mapping):
            members = dict(_members(schema))
            for key, part in source.items():
                self._argument(task, key, part, members.get(key, True))
            return
        template = Template(source)
        references = [reference for parsed in template.expressions for reference in parsed.references]
        for reference in references:
            if reference.path[0] == "item" and reference.path[1:]:
                self.fields.setdefault(reference.path[1], _Field()).is_required |= not reference.tested
        match _path(template):
            case ("item",):
                self._object(schema)
            case ("item", key):
                self._field(key, schema, is_required=True)
            case _ if {"item"} <= {ref.path[0] for ref in references} <= {"item", "index", "inputs"}:
                self.computed.append((task, name, template, schema))

    def _object(self, schema: Any, is_open: bool = False) -> None:
        model, members = _model(schema), dict(_members(schema))
        for key, below in members.items():
            self._field(key, below, is_required=key in model.get("required", ()))
        if members and not is_open and not model.get("additionalProperties"):
            self.models.append(set(members))

    def _field(self, key: str, schema: Any, is_required: bool) -> None:
        wanted = self.fields.setdefault(key, _Field())
        wanted.is_required |= is_required
        if isinstance(schema, Mapping) and "default" in schema:
            wanted.defaults.append(schema["default"])
        wanted.columns.append(Column.of(schema))
        wanted.columns.sort(key=lambda column: not column.kind)


def _path(template: Template) -> tuple[str, ...]:
    """Return the path that a template consists of, or () if it is anything else."""
    is_path = template.is_whole and template.expressions[0].is_path
    return template.expressions[0].references[0].path if is_path else ()


def _model(schema: Any) -> Mapping[str, Any]:
    """Return the schema of an object, also of one that may be null, or {} if there is no single one."""
    model = resolved(schema, schema)
    if isinstance(model, Mapping) and "anyOf" in model:
        first, *others = (branch for branch in model["anyOf"] if branch != {"type": "null"})
        model = {} if others else resolved(first, schema)
    return model if isinstance(model, Mapping) else {}


def _members(schema: Any) -> Iterator[tuple[str, Any]]:
    for key, below in _model(schema).get("properties", {}).items():
        yield key, with_definitions(below, schema)


class _Rows:
    """Converts the rows of one table, and collects their mistakes."""

    def __init__(self, table: Table, uses: _Uses, options: TableOptions) -> None:
        self.table, self._uses, self._options = table, uses, options
        self.warnings: list[str] = []
        self._mistakes: list[dict[str, Any]] = []
        self._count = 0
        self._is_own = (
            False  # Whether the table is an export that no spreadsheet has saved in its own locale.
        )
        if EXPORT_COLUMNS.issubset(table.header):
            self._take_inputs()

    def _take_inputs(self) -> None:
        """Reduce an export to the rows that were submitted, and to those of its other columns that the plan asks for."""
        table, named, header = self.table, self._options.columns, self.table.header
        required = (key for key, use in self._uses.fields.items() if use.is_required and not use.defaults)
        asked = {
            column_key(named.get(key, key)): key
            for key in (*named, *required)
            if f"input.{key}" not in header or named.get(key, "").startswith(("input.", "result"))
        }
        keys = {
            place: key
            for place, name in enumerate(header if table.rows else ())
            if (key := asked.get(column_key(name)))
            or (name.startswith("input.") and (key := name.removeprefix("input.")) not in asked.values())
        }
        states = (cells[header.index("state")] for _, cells in table.rows)
        if count := sum(state in ("succeeded", "running", "waiting") for state in states):
            self.warnings.append(
                f"{table.name}: {count:,} of its rows have succeeded or are under way in the exported run, and run "
                "again here; export with `--state failed` to leave them out"
            )
        rows = [
            (number, [unguarded(cells[place]) if table.delimiter else cells[place] for place in keys])
            for number, cells in table.rows
        ]
        self.table = table._replace(header=[key or "" for key in keys.values()], rows=rows)
        self._is_own = table.delimiter in ("", ",")
        self._options = replace(
            self._options, columns={}, decimal="" if self._is_own else self._options.decimal
        )

    def converted(self, is_python: bool) -> list[dict[str, Any]]:
        places = self._places() if self.table.header or self.table.rows else {}
        self._raise_mistakes()
        fields = {key: self._uses.fields.get(key, _Field()) for key in places}
        for wanted in fields.values():
            wanted.columns = wanted.columns or [Column.of(True)]
        self._settle(
            {places[key]: wanted.columns[0] for key, wanted in fields.items()}, is_python or self._is_own
        )
        absent = {
            key: use.defaults[0]
            for key, use in self._uses.fields.items()
            if use.is_required and use.has_default
        }
        rows = []
        for number, cells in self.table.rows:
            rows.append(row := dict(absent))
            for key, place in places.items():
                try:
                    row[key] = self._value(fields[key], cell := cells[place], is_python)
                except Mistake as mistake:
                    text = str(cell.text if isinstance(cell, Fault) else cell)
                    text = text if len(text) <= CELL_CHARS_MAX else f"{text[:CELL_CHARS_MAX]}…"
                    shown = "the cell" if mistake.args == (_EMPTY,) else repr(text)
                    self._note(number, self.table.header[place], f"{shown} {mistake}")
                if row.get(key) is UNKNOWN:
                    del row[key]
        self._raise_mistakes()
        kinds = {places[key]: wanted.columns[0].kind for key, wanted in fields.items()}
        amounts = (
            [float(row.get(key) or 0) for row in rows] for key in places if kinds[places[key]] in NUMBERS
        )
        for number, place, message in (
            *totals(self.table.rows, amounts, self._options.real_rows),
            *split_amounts(
                self.table.rows, kinds if self.table.delimiter == "," and not self._is_own else {}
            ),
        ):
            self._note(number, self.table.header[place], message)
        self._raise_mistakes()
        return rows

    def _value(self, wanted: _Field, cell: Any, is_python: bool) -> Any:
        """Return a cell's value, or `UNKNOWN` if the row leaves the field to its default."""
        first, *others = wanted.columns
        is_text = is_python and first.kind in ("", "string")
        if cell is None or (cell == "" and not is_text) or cell != cell:
            if not wanted.is_required and first.kind:
                return UNKNOWN
            if wanted.has_default:
                return wanted.defaults[0]
            if any(next(violations(None, column.schema), None) for column in wanted.columns):
                raise Mistake(_EMPTY)
            return None
        value = first.value(cell, self._options.decimal, self._options.date_order)
        for column in others:
            # The plan's own type wins over a `Decimal`, whose schema is also that of `float | str`.
            is_exact = "decimal" in (first.kind, column.kind) and first.kind != "string"
            if is_exact and column.kind in NUMBERS:
                column.value(value, ".")
            else:
                for _, message in violations(value, column.schema):
                    raise Mistake(message)
        return value

    def _places(self) -> dict[str, int]:
        """Return the position of each key's column in the table."""
        fields, options, header = self._uses.fields, self._options, self.table.header
        headers = {key: options.columns.get(key, key) for key in (*options.columns, *fields)}
        exact = {name: key for key, name in headers.items()}
        alike = {column_key(name): key for key, name in headers.items()}
        ignored, places = set(map(column_key, options.ignore)), dict[str, int]()
        for place, name in enumerate(header):
            if column_key(name) not in ignored:
                key = exact.get(name) or alike.get(column_key(name), name)
                if places.setdefault(key, place) != place:
                    self._note(None, name, f"another column is {key} too: rename one")
        taken = set().union(*self._uses.models)
        unknown = [key for key in places if key not in fields]
        lacking = [key for key in headers if key not in places]
        for key in lacking:
            if key in options.columns or (fields[key].is_required and not fields[key].has_default):
                hint = nearest(headers[key], unknown) or f"the table has {', '.join(header)[:200]}"
                self._note(None, headers[key], f"is missing; {hint} (see the input's `columns`)")
        defaulted = [key for key in lacking if key in taken or (key in fields and fields[key].defaults)]
        for name in unknown if defaulted and not self._count else ():
            self._note(
                None,
                name,
                f"is unknown, while {', '.join(defaulted)} would get a default: "
                f"give the input `columns: {{FIELD: {name}}}` or `ignore: [{name}]`",
            )
        if self._uses.models and unknown:
            self.warnings.append(
                f"{self.table.name}: no capability takes these columns: {', '.join(unknown)}; "
                "list them under the input's `ignore`"
            )
            return {key: place for key, place in places.items() if key in fields}
        return places

    def _settle(self, columns: Mapping[int, Column], is_python: bool) -> None:
        """Give each column the decimal mark and the order of dates that its cells, or else those of its like, agree on."""
        for kinds in (NUMBERS, DATES):
            shown = {
                place: column.evidence((cells[place] for _, cells in self.table.rows), is_python)
                for place, column in columns.items()
                if column.kind in kinds
            }
            for place, own in shown.items():
                if len(agreed := own or set().union(*shown.values())) == 1:
                    setattr(columns[place], "decimal" if kinds is NUMBERS else "date_order", min(agreed))

    def check_computed(self, inputs: Mapping[str, Any], name: str) -> None:
        # `aip plan check` need not be given every input.
        absent = {f"inputs.{key}" for key, value in inputs.items() if value is None}
        computed = [use for use in self._uses.computed if absent.isdisjoint(use[2].references)]
        for index, (row, (number, _)) in enumerate(zip(inputs[name], self.table.rows, strict=True)):
            for task, argument, template, schema in computed:
                try:
                    value = template.evaluate({"inputs": inputs, "item": row, "index": index})
                    faults = [message for _, message in violations(value, schema)]
                except AIPError as error:
                    faults = [f"fails: {error.message}; the input's `properties` give a column its type"]
                for fault in faults[:1]:
                    read = (ref.path for parsed in template.expressions for ref in parsed.references)
                    column = next((path[1] for path in read if path[0] == "item" and path[1:]), "")
                    self._note(number, column, f"{argument} of task {task.name} {fault}")
        self._raise_mistakes()

    def _note(self, row: int | None, column: str, message: str) -> None:
        self._count += 1
        if self._count <= MISTAKES_MAX:
            self._mistakes.append({"row": row, "column": column, "message": message})

    def _raise_mistakes(self) -> None:
        if not self._count:
            return
        lines = [
            f"{self.table.name} has {self._count:,} mistake{'s' * (self._count > 1)}, so nothing was started"
        ]
        for mistake in self._mistakes:
            row = "" if mistake["row"] is None else f"{self.table.row_word} {mistake['row']}, "
            lines.append(f"  {row}column {mistake['column']}: {mistake['message']}")
        lines += [f"  and {self._count - MISTAKES_MAX:,} more"] * (self._count > MISTAKES_MAX)
        raise TableInvalid(
            "\n".join(lines),
            hint="correct the table, or its input in the plan",
            mistakes=self._mistakes,
            count=self._count,
        )
