"""Idempotency keys for submissions: a key identifies one submission, with its plans, Python code and inputs.

    a used key is sent with            result
    the same submission again          returns the first run, as long as that is kept (docs/operate/backup.md)
    another submission                 raises `KeyReused`, which names what differs

This follows draft-ietf-httpapi-idempotency-key-header-07, 2.4 and 2.7. That draft answers a concurrent duplicate with HTTP 409,
which AIP never does. Instead, both submissions are prepared, the orchestrator accepts one, and both return that run.

A repeated submission is compared directly with the first run's stored files. This also works for runs that an earlier version
of AIP stored. In the plan's folder only `.py` files are compared, because a run often writes its own report there.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from aip.actors.records.run_spec import RunSpec, read_spec

from ...compute.bundle import files_of
from ...errors import NotFound, UserError
from ...runtime import codec
from ...storage.settings import Home


class KeyReused(UserError):
    """The idempotency key belongs to another submission (422)."""

    code = "user.key_reused"


def first_run(home: Home, wanted: RunSpec, run: str) -> str:
    """Check that the run with the id `run` matches the submitted spec `wanted`, and return that id.

    Submitting `wanted` returns an older run if the idempotency key was used before. Raises `KeyReused` if that older run came
    from a different submission.
    """
    if run == wanted.run:
        return run
    try:
        first = read_spec(home, run)
    except NotFound:
        return run  # The first run's files were removed: there is nothing left to compare.
    if differences := list(_differences(home, first, wanted)):
        raise KeyReused(
            f"this idempotency key belongs to run {run}, which was submitted with another {', '.join(differences)}",
            hint=f"use a new key for a new run; `aip run show {run}` shows the first one",
            run=run,
        )
    return run


def _differences(home: Home, first: RunSpec, wanted: RunSpec) -> Iterator[str]:
    if _plans(first) != _plans(wanted):
        yield "plan"
    before, now = (codec.decode(spec.inputs) for spec in (first, wanted))
    for name in sorted(before.keys() | now.keys()):
        if before.get(name) != now.get(name):
            yield f"input {name}"
    old, new = _code(home, first), _code(home, wanted)
    # A run with `predecessors` has received new code since its submission. Its original code is unknown, so skip the
    # comparison.
    if old == new or first.predecessors:
        return
    for file in sorted(_modules(old) & _modules(new)):
        if (old / file).read_bytes() != (new / file).read_bytes():
            yield str(file)


def _plans(spec: RunSpec) -> list[bytes]:
    """Return the source and the rules of the plan and of its sub-plans."""
    inner = (text for _, plan in sorted(spec.plans.items()) for text in _plans(plan))
    return [spec.plan_source, spec.rules or b"", *inner]


def _code(home: Home, spec: RunSpec) -> Path:
    """Return the folder of a plan's code. The folder does not exist if the plan uses only built-in agents."""
    for use in spec.pools:
        contained = (config.get("code_root") for config in use.spec.configs.values())
        for root in filter(None, (use.spec.code_root, *contained)):
            return home.code / Path(root).name
    return next((_code(home, inner) for inner in spec.plans.values()), home.code / "none")


def _modules(bundle: Path) -> set[Path]:
    return {file for file in files_of(bundle) if file.suffix == ".py"} if bundle.is_dir() else set()
