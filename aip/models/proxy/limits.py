"""Chooses the output token limit for a proxied request. No I/O.

The proxy reserves budget for the entire limit, and charges all of it if the call is cut off. Frameworks often send no limit, or
the model's maximum. That many tokens may cost more than the entire budget. So the limit is lowered until several concurrent
calls fit the budget. A limit below the model's maximum counts as the client's deliberate choice. It is lowered only if the
request would otherwise be refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ..config import ModelConfig
from ..meter import most_usd_micro
from ..profiles.names import ANSWER_TOKENS
from ..profiles.traits import traits_of
from .request import ProxyRequest

SHARES = 4  # One call's output may reserve at most a quarter of a budget.


def output_limits(
    request: ProxyRequest, config: ModelConfig, budget: Mapping[str, int], configured: int | None
) -> Iterator[tuple[int, bool]]:
    """Yield pairs of an output token limit to try, highest first, and whether the request must be changed to use it.

    `configured` is the proxy's own output limit for requests that set none.
    """
    stated, largest = request.output_limit(), traits_of(config.model).output_tokens_max
    unchanged = stated if stated is not None else largest or config.context_tokens
    is_chosen = stated is not None and (largest is None or stated < largest)
    if is_chosen:
        yield stated or 0, False
    elif not configured and not budget.keys() & {"usd_micro", "tokens"} and stated is None:
        # The request is sent without an output limit. If the call is cut off, the yielded number serves to estimate its charge.
        yield config.max_output_tokens, False
        return

    def is_a_share(limit: int) -> bool:
        tokens = request.output_tokens_max(limit)
        costs = {"tokens": tokens, "usd_micro": most_usd_micro(config.prices, 0, tokens) or 0}
        return all(SHARES * cost <= budget[unit] for unit, cost in costs.items() if unit in budget)

    # Anthropic refuses a limit that does not exceed the thinking budget.
    least = request.thinking_tokens + min(configured or ANSWER_TOKENS, ANSWER_TOKENS)
    usual = max(least, configured or config.max_output_tokens)
    limit = usual if unchanged is None else unchanged
    # If no output limit is known, `limit` starts as the size of the context window. Vendors refuse even half of that size as an
    # output limit. So in that case, skip the halving and go straight to `usual`.
    halves = not configured and bool(stated or largest)
    while limit > usual and (configured or not is_a_share(limit)):
        limit = max(usual, limit // 2) if halves else usual
    if not (is_chosen and limit == stated):
        yield limit, limit != unchanged
    while limit > least:
        limit = max(least, limit // 2 if halves else min(usual, limit // 2))
        yield limit, True
