"""The results as Markdown: a table of scenarios, the totals, the cures and the versions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from .catalog import SCENARIOS, SYSTEMS
from .run import Result
from .verdict import Verdict

DAGGER = "†"
LEGEND = (
    "A cell has the verdict with the system's defaults, and after an arrow the verdict with its documented cure. "
    f"{DAGGER} marks a wrong ledger that a bank which deduplicates by idempotency key would have kept right."
)
EXTRA = "These scenarios come from the peers' guides, and were chosen because AIP was expected to do worse in them."


def markdown(results: Sequence[Result]) -> str:
    titles = {
        system.name: system.title for system in SYSTEMS if any(r.system == system.name for r in results)
    }
    ordered = sorted(results, key=lambda result: (list(titles).index(result.system), result.scenario))
    notes = [
        f"- {titles[result.system]}, {result.scenario}: {text}"
        for result in ordered
        if (text := _note(result))
    ]
    versions = {name: version for result in ordered for name, version in result.versions.items()}
    numbers = {scenario.number for scenario in SCENARIOS if scenario.is_extra}
    ordinary = [result for result in ordered if result.scenario not in numbers]
    extra = [result for result in ordered if result.scenario in numbers]
    parts = [
        *([_scenarios(ordinary, titles), LEGEND, _totals(ordinary, titles)] if ordinary else []),
        *([EXTRA, _scenarios(extra, titles), _totals(extra, titles)] if extra else []),
        "\n".join(notes),
        f"Versions: {', '.join(f'{name} {version}' for name, version in versions.items())}.",
    ]
    return "\n\n".join(filter(None, parts))


def _scenarios(results: Sequence[Result], titles: Mapping[str, str]) -> str:
    def cell(system: str, number: int) -> str:
        found = [result for result in results if (result.system, result.scenario) == (system, number)]
        return " → ".join(
            _word(result) for result in sorted(found, key=lambda result: result.cure is not None)
        )

    scenarios = sorted({(result.scenario, result.title) for result in results})
    rows = ([str(number), title, *(cell(system, number) for system in titles)] for number, title in scenarios)
    return _table(["#", "scenario", *titles.values()], rows)


def _totals(results: Sequence[Result], titles: Mapping[str, str]) -> str:
    """Count the verdicts. With cures, a scenario that has none keeps the verdict of the defaults."""
    columns: dict[str, list[Result]] = {}
    for system, title in titles.items():
        defaults = {r.scenario: r for r in results if r.system == system and r.cure is None}
        cured = {r.scenario: r for r in results if r.system == system and r.cure is not None}
        columns[f"{title}, defaults"] = list(defaults.values())
        columns[f"{title}, with cures"] = list((defaults | cured).values())
    counts = {name: Counter(result.verdict for result in column) for name, column in columns.items()}
    shown = [v for v in Verdict if v is not Verdict.BROKEN or any(r.verdict is v for r in results)]
    rows = (
        [
            name,
            str(len(column)),
            *(str(counts[name][verdict]) for verdict in shown),
            str(sum(r.verdict is Verdict.HARM and not r.is_saved_by_deduplication for r in column)),
        ]
        for name, column in columns.items()
    )
    return _table(["system", "scenarios", *shown, "harm if the bank deduplicates"], rows)


def _word(result: Result) -> str:
    word = f"**{result.verdict}**" if result.verdict is Verdict.HARM else str(result.verdict)
    return word + DAGGER * result.is_saved_by_deduplication


def _note(result: Result) -> str:
    if result.verdict is Verdict.BROKEN:
        return f"not run: {' '.join(result.note.split())}"
    return f"the cure is {result.cure}" if result.cure else result.note


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))
