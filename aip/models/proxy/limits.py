"""The limit of the output with which a request passes the proxy. Pure.

A limit is reserved in full, and a call that is cut off is charged in full. Frameworks send none, or the model's largest, which
may cost more than the whole budget. Such a limit is lowered until several calls fit into the budget side by side. A limit that
the program has chosen is lowered only where the request would otherwise be refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ..config import ModelConfig
from ..meter import most_usd_micro
from ..profiles.names import ANSWER_TOKENS
from ..profiles.traits import traits_of
from .request import ProxyRequest

SHARES = 4  # The output of one call takes at most one of so many shares of a budget.


def output_limits(
    request: ProxyRequest, config: ModelConfig, budget: Mapping[str, int], configured: int | None
) -> Iterator[tuple[int, bool]]:
    """Falling limits to try in turn, each with whether the request has to be changed for it."""
    own, largest = request.output_limit(), traits_of(config.model).output_tokens_max
    unchanged = own if own is not None else largest or config.context_tokens
    is_chosen = own is not None and (largest is None or own < largest)
    if is_chosen:
        yield own or 0, False
    elif not configured and not budget.keys() & {"usd_micro", "tokens"} and own is None:
        yield config.max_output_tokens, False  # An estimate for the report, if the call is cut off.
        return

    def is_a_share(limit: int) -> bool:
        tokens = request.output_tokens_max(limit)
        costs = {"tokens": tokens, "usd_micro": most_usd_micro(config.prices, 0, tokens) or 0}
        return all(SHARES * cost <= budget[unit] for unit, cost in costs.items() if unit in budget)

    # Anthropic refuses a limit that is not above the tokens for thinking.
    least = request.thinking_tokens + min(configured or ANSWER_TOKENS, ANSWER_TOKENS)
    usual = max(least, configured or config.max_output_tokens)
    limit = usual if unchanged is None else unchanged
    # A window is no limit that a vendor takes, nor is a half of it.
    halves = not configured and bool(own or largest)
    while limit > usual and (configured or not is_a_share(limit)):
        limit = max(usual, limit // 2) if halves else usual
    if not (is_chosen and limit == own):
        yield limit, limit != unchanged
    while limit > least:
        limit = max(least, limit // 2 if halves else min(usual, limit // 2))
        yield limit, True
