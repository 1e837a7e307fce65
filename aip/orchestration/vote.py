"""Votes and auctions, which turn the answers of several agents into one decision. Does no I/O.

A *valid* vote is an object whose `vote` field has the form shown below. The object's other fields are kept as the voter's
evidence. Failed voters and answers of any other form are not counted. The output still shows them, marked as invalid.

`true` and `"true"` count as the same answer. The counts are stored in a JSON object by answer, and JSON keys cannot be
booleans.

    method      a valid vote                        what is counted
    majority    a string or a boolean               votes
    weighted    a string or a boolean               each voter's weight (from the plan, or by reputation)
    ranked      a list of strings, the best first   votes in the last round of an instant run-off
    auction     a price                             bids: the lowest bid wins

    condition                                           decision
    there are fewer valid votes than `quorum`           none: vote.no_quorum, or in an auction market.no_bids
    the leading answer's share is at most `threshold`   none: vote.undecided
    two answers are tied for the lead                   none: vote.undecided
    otherwise                                           the leading answer

The order of the answers never matters. The methods assume honest voters: they give no protection against voters that collude.

Ranked votes use an instant run-off (Hare's rule for one seat; Robert's Rules of Order, 45:62). Until an answer has enough
votes, each round eliminates the answer with the fewest votes. Each of those votes passes to its voter's next choice. A vote
with no choice left no longer counts.

If answers tie for last place, their counts in earlier rounds break the tie, latest round first. If they tied in every round,
the answer that sorts last is eliminated.

An answer always wins if more than half of the voters rank it first. Like every ranking rule (Arrow, 1951), run-off has a flaw.
An answer can lose although it would beat every other answer one-on-one.

Auctions are sealed-bid, at the second price (Vickrey, "Counterspeculation, auctions, and competitive sealed tenders", Journal
of Finance 16(1), 1961). The winner is paid the second-lowest bid. A sole bidder is paid the plan's `max_price`.

The payment does not depend on the winner's own bid, so a bidder does best by bidding its true cost. A higher bid risks losing
profitable work, and a lower bid risks winning work below cost. This assumes that bidders do not collude, and that each auction
is considered alone.

With `weight: reputation`, the bidder with the lowest price ÷ reputation wins. It is paid the highest price at which it would
still have won: the runner-up's price ÷ reputation, times the winner's reputation. The payment still does not depend on the
winner's bid, so the best bid is the true cost.

In an auction in dollars (`max_price: {usd: …}`), the bidders are sellers with fixed prices (`aip/offers.py`). The lowest price
wins, and the work costs that price. The winner charges it to the run's budget like any other cost. The winner earns no credits,
the currency of other auctions.
"""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from math import floor
from types import MappingProxyType
from typing import Any

import msgspec

from ..base.formats.amounts import dollars
from ..errors import AIPError
from .budget import AMOUNT_MAX
from .plan import CREDITS, Method, Vote

VOTE_CHARS_MAX = 200  # The maximum length of a vote's answer, since the journal stores every tally.
RANKED_MAX = 50  # The maximum number of answers that one voter may rank.
NO_REPUTATION: Mapping[str, int] = MappingProxyType({})

Ranking = Sequence[str]


class NoQuorum(AIPError):
    """A vote got fewer valid votes than its `quorum`."""

    code = "vote.no_quorum"
    default_hint = "find out why voters failed or answered without a `vote`, then retry from this task"


class Undecided(AIPError):
    """No answer of a vote passed its `threshold`."""

    code = "vote.undecided"
    default_hint = "use an odd number of voters, or a lower threshold"


class NoBids(AIPError):
    """An auction for a task got no valid bid within its `max_price`."""

    code = "market.no_bids"
    default_hint = "raise max_price, or bid_timeout if a node must start first; or find out why the agents made no valid bid"


class Tally(msgspec.Struct, frozen=True, array_like=True):
    """The count of one vote; `decision` is None if it is undecided. Tallies are journaled, so the field order is fixed."""

    decision: str | bool | None
    counts: dict[str, int]
    valid: int
    # The price paid in an auction weighted by reputation. It cannot be recomputed later, because reputations change.
    price: int | None = None


NO_VOTES = Tally(None, {}, 0)


def tally(
    answers: Sequence[Any], vote: Vote, *, reputation: Mapping[str, int] = NO_REPUTATION, occasion: str = ""
) -> Tally:
    """Count `answers`, one for each voter; None stands for a voter without an answer.

    `reputation` has the weights of the voters or bidders if the plan says `weight: reputation`. `occasion` names what is decided:
    it is the seed of the draw between equal bids.
    """
    match vote.method:
        case Method.RANKED:
            return _tally_rankings(answers, vote)
        case Method.AUCTION:
            return _tally_bids(answers, vote, occasion, reputation)
    counts: dict[str, int] = {}
    originals: dict[str, str | bool] = {}
    valid = 0
    for answer, weight in zip(answers, _weights(vote, reputation), strict=True):
        choice = valid_vote(answer)
        if isinstance(choice, str | bool):
            valid += 1
            key = vote_key(choice)
            counts[key] = counts.get(key, 0) + weight
            # If one voter answers true and another "true", the decision is the boolean.
            if isinstance(choice, bool) or key not in originals:
                originals[key] = choice
    first = leader(counts, vote.threshold) if valid >= vote.quorum else None
    return Tally(None if first is None else originals[first], _by_count(counts), valid)


def problem(result: Tally, vote: Vote) -> AIPError | None:
    """Return the error that explains why a vote has no decision, or None if it has one."""
    if result.decision is not None:
        return None
    if vote.method is Method.AUCTION:
        price = f"{vote.max_price} {CREDITS}" if vote.unit == CREDITS else dollars(vote.max_price)
        return NoBids(f"none of {len(vote.voters)} agents made a valid bid of at most {price}")
    if result.valid < vote.quorum or result.valid == 0:
        return NoQuorum(
            f"{result.valid} valid votes of {len(vote.voters)} voters; the quorum is {vote.quorum}",
            counts=result.counts,
        )
    counted = ", ".join(f"{key}: {count}" for key, count in result.counts.items())
    return Undecided(
        f"no answer has more than {vote.threshold:g} of {sum(result.counts.values())} counted votes ({counted})"
        if vote.method is not Method.MAJORITY
        else f"no answer has more than {vote.threshold:g} of {result.valid} valid votes ({counted})",
        counts=result.counts,
    )


def output(result: Tally, answers: Sequence[Any], vote: Vote) -> dict[str, Any]:
    """Return the output of a vote's task, which includes each voter's complete answer with the voter's name."""
    votes = []
    for voter, answer in zip(voter_names(vote), answers, strict=True):
        entry = {**answer, "voter": voter} if isinstance(answer, dict) else {"voter": voter, "answer": answer}
        votes.append(entry if valid_vote(answer, vote) is not None else {**entry, "invalid": True})
    return {"decision": result.decision, "votes": votes, "counts": result.counts, "quorum": vote.quorum}


def valid_vote(answer: Any, rule: Vote | None = None) -> str | bool | tuple[str, ...] | int | None:
    """Return the vote in one voter's answer, or None if the answer has no valid vote."""
    method = Method.MAJORITY if rule is None else rule.method
    if rule is not None and method is Method.AUCTION:
        return valid_bid(answer, rule.max_price, rule.unit)
    vote = answer.get("vote") if isinstance(answer, dict) else None
    if isinstance(vote, bool) or (isinstance(vote, str) and len(vote) <= VOTE_CHARS_MAX):
        return vote if method is not Method.RANKED else None
    if method is Method.RANKED and isinstance(vote, list) and 0 < len(vote) <= RANKED_MAX:
        named = [choice for choice in vote if isinstance(choice, str) and len(choice) <= VOTE_CHARS_MAX]
        return tuple(named) if len(set(named)) == len(vote) else None
    return None


def vote_key(choice: str | bool) -> str:
    """Return the key of a vote in `Tally.counts`."""
    return ("true" if choice else "false") if isinstance(choice, bool) else choice


def voter_names(vote: Vote) -> tuple[str, ...]:
    """Return a name for each voter: the agent's name, or `agent/0`, `agent/1`, … for replicas of one agent."""
    times, seen = Counter(vote.voters), Counter[str]()
    names = []
    for agent in vote.voters:
        names.append(f"{agent}/{seen[agent]}" if times[agent] > 1 else agent)
        seen[agent] += 1
    return tuple(names)


def leader(counts: Mapping[str, int], threshold: float) -> str | None:
    """Return the single leading answer if it has more than `threshold` of all counted votes, else None."""
    if not counts:
        return None
    most = max(counts.values())
    first = [answer for answer, count in counts.items() if count == most]
    return first[0] if len(first) == 1 and most > threshold * sum(counts.values()) else None


def _weights(vote: Vote, reputation: Mapping[str, int]) -> list[int]:
    """Return the weight of each voter, which is 1 unless a weight is set."""
    if vote.method is not Method.WEIGHTED:
        return [1] * len(vote.voters)
    table = reputation if vote.by_reputation else vote.weights or {}
    return [max(table.get(name, 1), 0) for name in vote.voters]


def _by_count(counts: Mapping[str, int]) -> dict[str, int]:
    return dict(sorted(counts.items(), key=lambda item: (-item[1], item[0])))


# Instant run-off


def _tally_rankings(answers: Sequence[Any], vote: Vote) -> Tally:
    rankings = [ranking for answer in answers if isinstance(ranking := valid_vote(answer, vote), tuple)]
    rounds = run_off(rankings, vote.threshold)
    last = rounds[-1] if rounds else {}
    return Tally(leader(last, vote.threshold) if len(rankings) >= vote.quorum else None, last, len(rankings))


def run_off(rankings: Sequence[Ranking], threshold: float = 0.5) -> list[dict[str, int]]:
    """Return the counts of each run-off round. The last round has a leader above `threshold`, or at most two answers."""
    remaining = {answer for ranking in rankings for answer in ranking}
    rounds: list[dict[str, int]] = []
    while remaining:
        counts = dict.fromkeys(remaining, 0)
        for ranking in rankings:
            choice = next((answer for answer in ranking if answer in remaining), None)
            if choice is not None:
                counts[choice] += 1
        rounds.append(_by_count(counts))
        if len(remaining) <= 2 or leader(rounds[-1], threshold) is not None:
            break
        remaining.discard(_last_place(rounds))
    return rounds


def _last_place(rounds: Sequence[Mapping[str, int]]) -> str:
    """Return the answer to eliminate after the last of these rounds."""
    fewest = min(rounds[-1].values())
    tied = [answer for answer, count in rounds[-1].items() if count == fewest]
    for before in reversed(rounds[:-1]):
        behind = min(before[answer] for answer in tied)
        tied = [answer for answer in tied if before[answer] == behind]
    return max(tied)


# Auctions


@dataclass(frozen=True, slots=True)
class Award:
    """The agent that does the work, and the price that it is paid."""

    winner: str
    price: int


def _tally_bids(answers: Sequence[Any], vote: Vote, occasion: str, reputation: Mapping[str, int]) -> Tally:
    """Tally an auction. The counts are the bids by bidder, and the decision is the winner's name."""
    bids = {
        name: price
        for name, answer in zip(vote.voters, answers, strict=True)
        if isinstance(price := valid_vote(answer, vote), int)
    }
    won = award(bids, vote.max_price, occasion, reputation if vote.by_reputation else NO_REPUTATION)
    if won is None:
        return Tally(None, bids, len(bids))
    return Tally(won.winner, bids, len(bids), won.price if vote.by_reputation else None)


def valid_bid(answer: object, max_price: int, unit: str = CREDITS) -> int | None:
    """Return the price in a bidder's answer, or None unless it is an integer from 0 to `max_price`.

    A bid is `{"price": 7}` or 7 in credits, and `{"price": {"usd_micro": 2000}}` in dollars.
    """
    price = answer.get("price") if isinstance(answer, dict) else answer
    if unit != CREDITS:
        price = price.get(unit) if isinstance(price, dict) else None
    if isinstance(price, bool) or not isinstance(price, int):
        return None
    return price if 0 <= price <= min(max_price, AMOUNT_MAX) else None


def award(
    bids: Mapping[str, int],
    max_price: int,
    occasion: str,
    reputation: Mapping[str, int] = NO_REPUTATION,
) -> Award | None:
    """Choose the winner and price among valid bids, or return None without bids. A missing reputation counts as 1.

    Equal bids are decided by a draw whose seed is `occasion`, so that a run that starts again after a crash makes the same award.
    """
    if not bids:
        return None
    scores = {name: Fraction(price, max(reputation.get(name, 1), 1)) for name, price in bids.items()}
    lowest = min(scores.values())
    winner = draw(sorted(name for name, score in scores.items() if score == lowest), occasion)
    others = [score for name, score in scores.items() if name != winner]
    if not others:
        return Award(winner, max_price)
    return Award(winner, min(floor(min(others) * max(reputation.get(winner, 1), 1)), max_price))


def draw(names: list[str], occasion: str) -> str:
    """Choose one of the names at random, seeded by `occasion` so that the choice is repeatable."""
    seed = int.from_bytes(hashlib.sha256(occasion.encode()).digest())
    return random.Random(seed).choice(names)
