"""Builds the report of a rehearsal (a replay of recorded turns with changed code), and checks it against thresholds.

docs/guides/debugging.md is the guide. A live model's answers vary, so some turns are also replayed with unchanged code, as a
control sample. A difference counts as *noise*, and is ignored by the thresholds, if all of these hold:

    - The control sample shows the difference too. If it does not, even one affected turn counts against the thresholds.
    - Chance explains how often the difference occurs, by Fisher's exact test at the significance level `FALSE_ALARM`.
    - The difference affects at most half of the turns. The control sample is too small to excuse a more frequent one. This
      condition does not apply to changes in how often a read-only call is repeated.

A blocked call and a failure of the agent's code are never noise. After either one, the rest of the turn cannot be compared.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from fractions import Fraction
from importlib import import_module
from statistics import fmean
from typing import Any

from ...errors import UsageError
from ...results.rehearsal_report import RehearsalChange, RehearsalReport
from ...results.rehearsals import RehearsalCase, RehearsalSide
from ...runtime.state.canary import chance
from .call_arguments import facts_in
from .turn_changes import HOW_OFTEN, MENDED, PAIRED, Difference, differences

KINDS = ("blocked", "actions", "approvals", "refusals", "failures", "unrecorded", "wording", "answers")
GROWTHS = {"cost": "usd_micro", "tokens": "tokens"}
# By default, no turn may be skipped or changed. The last two `KINDS` (wording, answers) are exempt, since model output varies.
DEFAULT_MAXIMA = dict.fromkeys(("skipped", *KINDS[:-2]), 0)
FALSE_ALARM = 0.01
NOISY_SHARE_MAX = 0.5

# The (kind, subject, aspect) of a `Difference`, by which equal ones are counted.
Signature = tuple[str, str, str]
Found = list[tuple[str, list[Difference]]]  # The differences of each transcript.
Sides = list[tuple[RehearsalCase, RehearsalSide]]


def report(cases: Sequence[RehearsalCase], scorers: Mapping[str, Any] | None = None) -> RehearsalReport:
    """Compare each rehearsed turn with its record.

    Args:
        cases: The result of `Platform.rehearsal_cases`.
        scorers: Maps names to pydantic-evals evaluators, or to functions. A function gets a case and one execution of its turn,
            and returns a number, a bool, a dict of those, or None. If a scorer is async, keep `report` off the event loop.
    """
    rehearsed = [(case, side) for case in cases if (side := case["rehearsed"])]
    control = [(case, side) for case, _ in rehearsed if (side := case["control"])]
    sides = {
        "recorded": [(case, case["recorded"]) for case, _ in rehearsed],
        "rehearsed": rehearsed,
        "sample": [(case, case["recorded"]) for case, _ in control],
        "control": control,
    }
    changes = _changes(_found(rehearsed, "rehearsed"), _found(control, "control"))
    first: dict[str, str] = {}  # Maps a reason for skipping, without its numbers, to the first such reason.
    reasons = [case["skipped"] for case in cases if not case["rehearsed"]]
    skipped = Counter(first.setdefault(re.sub(r"\b\d[\d.,]*", "", why), why) for why in reasons)
    if hidden := sum("differences" in case for case, _ in rehearsed):
        scores, errors = (
            dict[str, dict[str, float]](),
            dict.fromkeys(scorers or {}, f"{hidden:,} turns, whose content this key may not read"),
        )
    else:
        scores, errors = _scores(sides, scorers or {})
    return {
        "cases": len(cases),
        "compared": len(rehearsed),
        "controls": len(control),
        "skipped": dict(skipped.most_common()),
        "changes": changes,
        "usage": {
            unit: {
                name: sum(side["usage"].get(unit, 0) for _, side in pairs) for name, pairs in sides.items()
            }
            for unit in GROWTHS.values()
        },
        "scores": scores,
        "scorer_errors": errors,
    }


def _found(sides: Sides, which: str) -> Found:
    result = []
    for case, side in sides:
        if "differences" in case:
            diffs = [Difference(*fields) for fields in case["differences"][which]]
        else:
            diffs = list(
                differences(case["recorded"], side, {*case.get("facts", ()), *facts_in(case["prompt"])})
            )
        result.append(
            (case["transcript"], [diff._replace(subject=diff.subject or case["agent"]) for diff in diffs])
        )
    return result


def _signatures(diffs: list[Difference]) -> set[Signature]:
    counted = (diff for diff in diffs if diff.kind != PAIRED and diff.phrase != MENDED)
    return {
        (diff.kind, diff.subject, diff.aspect)
        for diff in counted
        if diff.kind == "wording" or not diff.is_of_argument
    }


def _changes(rehearsed: Found, control: Found) -> dict[str, RehearsalChange]:
    changes = {kind: RehearsalChange(transcripts=[], noise=0, beyond_noise=0, lines=[]) for kind in KINDS}
    turns, noise = (
        Counter(sig for _, diffs in found for sig in _signatures(diffs)) for found in (rehearsed, control)
    )
    beyond = {
        sig for sig in turns if not _is_noise(sig, turns[sig], len(rehearsed), noise[sig], len(control))
    }
    for transcript, diffs in rehearsed:
        signatures = _signatures(diffs)
        for kind in {sig[0] for sig in signatures}:
            changes[kind]["transcripts"].append(transcript)
        for kind in {sig[0] for sig in signatures & beyond}:
            changes[kind]["beyond_noise"] += 1
    for _, diffs in control:
        for kind in {sig[0] for sig in _signatures(diffs)}:
            changes[kind]["noise"] += 1
    for kind, line in _lines([diff for _, diffs in rehearsed for diff in diffs]):
        changes[kind]["lines"].append(line)
    return changes


def _is_noise(signature: Signature, count: int, turns: int, noise: int, controls: int) -> bool:
    kind, subject, aspect = signature
    if kind == "failures" and not subject.startswith(("llm.", "model.")):
        # A failure can count as random variation only if it comes from the model. Any other failure counts as a real
        # difference, even if the rehearsal's sandbox caused it.
        return False
    is_frequent = aspect != HOW_OFTEN and count > NOISY_SHARE_MAX * turns
    if kind in ("blocked", "wording", "answers") or not noise or is_frequent:
        return False
    return chance(count, turns, noise, controls) >= FALSE_ALARM


def _lines(found: list[Difference]) -> Iterator[tuple[str, str]]:
    """Summarise the differences in `found` as (kind of difference, line of text) pairs.

    A tool can get two lines. The first counts its changed calls, and the second describes the changed arguments.
    """
    paired = Counter(diff.subject for diff in found if diff.kind == PAIRED)
    tallies: dict[tuple[str, str], Counter[tuple[str, bool]]] = defaultdict(Counter)
    for diff in found:
        if diff.kind != PAIRED:
            tallies[diff.kind, diff.subject][diff.phrase, diff.is_of_argument] += 1
    for (kind, subject), tally in sorted(tallies.items(), key=lambda item: -item[1].total()):
        noun = {"failures": " turn", "blocked": " turn", "answers": " answer"}.get(kind, " call")
        parts, of_arguments = [], []
        for (phrase, is_of_argument), count in tally.most_common():
            if is_of_argument:
                of_arguments.append(f"{phrase} in {count:,} of {paired[subject]:,}")
            else:
                parts.append(
                    f"1{noun} is {phrase}" if count == 1 else f"{count:,}{noun and noun + 's'} are {phrase}"
                )
                noun = ""
        yield from ((kind, f"{subject}: {', '.join(group)}") for group in (parts, of_arguments) if group)


def _scores(
    sides: Mapping[str, Sides], scorers: Mapping[str, Any]
) -> tuple[dict[str, dict[str, float]], dict[str, str]]:
    means: dict[str, dict[str, float]] = defaultdict(dict)
    errors = {}
    with closing(asyncio.Runner()) as runner:  # All scorers share one loop, so a judge keeps its connections.
        for name, scorer in scorers.items():
            values = defaultdict(list)
            try:
                for which, case, side in ((which, *pair) for which, pairs in sides.items() for pair in pairs):
                    result = (
                        scorer.evaluate(_context(case, side))
                        if hasattr(scorer, "evaluate")
                        else scorer(case, side)
                    )
                    result = runner.run(result) if inspect.iscoroutine(result) else result
                    parts = result if isinstance(result, Mapping) else {"": result}
                    for part, score in parts.items():
                        # Unwrap an `EvaluationReason`.
                        if (value := getattr(score, "value", score)) is not None:
                            if isinstance(value, str) or not math.isfinite(value):
                                raise ValueError(f"the score {value!r} is not a number or a bool")
                            values[f"{name}.{part}" if part else name, which].append(value)
            except Exception as error:  # noqa: BLE001  # A failing scorer must not abort the report.
                errors[name] = f"{case['transcript']}: {type(error).__name__}: {error}"
            else:
                for (label, which), numbers in values.items():
                    means[label][which] = fmean(numbers)
    return dict(means), errors


def _context(case: RehearsalCase, side: RehearsalSide) -> Any:
    return import_module("pydantic_evals.evaluators").EvaluatorContext(
        name=case["transcript"],
        inputs=case["prompt"],
        output=side["answer"],
        expected_output=case["recorded"]["answer"],
        metadata=case,
        attributes=dict(side),
        metrics=side["usage"],
        duration=math.nan,  # The duration is unknown. NaN makes any evaluator that limits the duration fail.
        _span_tree=import_module("pydantic_evals.otel").SpanTreeRecordingError("a rehearsal has no spans"),
    )


def violations(
    found: RehearsalReport,
    at_most: Mapping[str, int | str] | None = None,
    at_least: Mapping[str, float | str] | None = None,
) -> list[str]:
    """Return the reasons why a report does not pass. A report without any compared turn never passes.

    Args:
        found: The result of `report`.
        at_most: Upper thresholds, by name. For `skipped` and each kind of change, give the number or percentage of turns
            allowed (`3`, `"5%"`). The default is 0, but `wording` and `answers` are unlimited. Random variation does not
            count. For `cost` and `tokens`, give the allowed growth (`"20%"`).
        at_least: The lowest acceptable mean of each score, by name.

    Raises:
        UsageError: A threshold is malformed.
    """
    reasons = [] if found["compared"] else ["no turn was rehearsed"]
    reasons += [f"the scorer {name} failed" for name in found["scorer_errors"]]
    # A report that an earlier release saved may lack some kinds of change, so start each count at 0.
    counts = dict.fromkeys(KINDS, (0, found["compared"]))
    for kind, change in found["changes"].items():
        counts[kind] = change.get("beyond_noise", len(change["transcripts"])), found["compared"]
    counts["skipped"] = found["cases"] - found["compared"], found["cases"]
    for name, unit in GROWTHS.items():
        used = found["usage"][unit]
        counts[name] = used["rehearsed"] - used["recorded"], used["recorded"]
    for name, limit in {**DEFAULT_MAXIMA, **(at_most or {})}.items():
        if name not in counts:
            raise UsageError(f"there is no threshold {name!r}", hint=f"choose from {', '.join(counts)}")
        share = re.fullmatch(r"(\d{1,9}(?:\.\d{1,9})?)%", str(limit))
        if not share and (name in GROWTHS or not re.fullmatch(r"\d{1,9}", str(limit))):
            raise UsageError(
                f"{limit!r} is not a valid maximum for {name}",
                hint="write it like actions=3, answers=5% or cost=20%",
            )
        count, total = counts[name]
        if count > (Fraction(share[1]) * total / 100 if share else int(limit)):
            amount = growth(total, total + count) if name in GROWTHS else f"{count:,} of {total:,} turns"
            reasons.append(f"{name}: {amount}, the maximum is {limit}")
    for name, least in (at_least or {}).items():
        if not re.fullmatch(r"-?\d*\.?\d+(e-?\d+)?", str(least)):
            raise UsageError(f"{least!r} is not a valid minimum for {name}", hint=f"write it like {name}=0.9")
        mean = found["scores"].get(name, {}).get("rehearsed")
        if mean is None or (mean < float(least) and not math.isclose(mean, float(least))):
            reasons.append(f"{name}: {'no score' if mean is None else f'{mean:g}'}, the minimum is {least}")
    return reasons


def growth(before: float, after: float) -> str:
    return "same" if before == after else f"{(after - before) / abs(before):+.1%}" if before else "from 0"
