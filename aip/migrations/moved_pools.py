"""Recognises the pool that an agent had before its plan moved from `aip/v1` or `aip/v2` to `aip/v3`."""

from __future__ import annotations

from pathlib import Path

import msgspec

from aip.actors.records.pool import OF_PLAN, PoolSpec

from ..compute.bundle import files_of
from ..errors import UsageError


def as_moved(before: PoolSpec, pool: PoolSpec) -> PoolSpec | None:
    """Return `before` with the fields of `pool` that the move of a plan changes, or None if there was no such move.

    The move changes the salt. `aip plan upgrade` adds `repeat_framework_tools`, and a plan in code gets another default of
    `ungoverned`. An `LLMAgent` of `aip/v1` had neither setting of its plan.
    """
    # A pool without `names` is that of a class which was deployed without a plan.
    if not before.names or before.salt == OF_PLAN or pool.salt != OF_PLAN:
        return None
    # A plan's file is part of its code, so the move also gives unchanged code another digest.
    is_same_code = _differ_only_in_plans(before.code_root, pool.code_root)
    return msgspec.structs.replace(
        before,
        **OF_PLAN,
        repeated_tools=pool.repeated_tools,
        refuses_ungoverned=pool.refuses_ungoverned,
        code_root=pool.code_root if is_same_code else before.code_root,
    )


def _differ_only_in_plans(before: str, after: str) -> bool:
    if not (before and after) or before == after:
        return False
    from .plan_rewriter import is_former  # Imported late: each submission imports this module.

    try:
        return (files := files_of(Path(before))) == files_of(Path(after)) and all(
            (old := (before / file).read_bytes()) == (after / file).read_bytes()
            or (file.suffix != ".py" and is_former(old))
            for file in files
        )
    except OSError, UsageError:
        return False  # The older code has been removed, or is too large to compare.
