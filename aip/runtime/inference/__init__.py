"""The frozen rules of `aip/v1`, which infer from source code, frames and closures what authors declare under `aip/v2`.

Released programs depend on each of these inferences, so fix only bugs that lose or repeat a side effect, and prefer stopping
the work. Running work reaches the package only through the three interfaces of `durable/api_versions.py`.

    inferred_steps.py     which step or effect this is: `effects.py`, `repeats.py`, `values.py`, `fingerprints.py`, `source.py`
    state_view.py         an agent's attributes under replay: the other `state_*.py`
    inferred_contexts.py  the changes of a framework's calls: `context_*.py`, `shared_values.py`, `global_variables.py`
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ...agent import Context
    from ..durable.api_versions import ContextRules, StateRules, StepRules, Stop
    from ..durable.turn_keys import TurnKeys
    from ..transcripts.transcript import StateRecords


def steps(keys: TurnKeys) -> StepRules:
    from .inferred_steps import InferredSteps

    return InferredSteps(keys)


def state(
    agent: object,
    records: StateRecords,
    write: Callable[[bytes], None],
    current: Callable[[], Any],
    stopped: Callable[[], Stop],
) -> StateRules:
    from .state_view import StateView

    return StateView(agent, records, write, current, stopped)


def contexts(ctx: Context) -> ContextRules:
    from .inferred_contexts import InferredContexts

    return InferredContexts(ctx)
