"""People who raise their own agents and talk down those of others: how far they get.

200 honest agents, four of each of 50 people, succeed as often as their true quality says. In 6,000 runs honest people take agents
by capability, also those of the conspirators, which do poor work. The conspirators have 40 agents. Each of their accounts reports
50 perfect runs of each of these, and 50 failures of each honest agent.
"""

from __future__ import annotations

import random
from statistics import mean

import pytest

from aip.identity.reputation import Beta, Evidence, Factor, Reputations, weakest

HONEST, COLLUDING, PEOPLE, RUNS = 200, 40, 50, 6_000
SEEDS = range(5)


def ranked(seed: int, accounts: int) -> tuple[int, float]:
    """How many colluding agents are among the best 40, and the rank correlation of honest agents with their quality."""
    rng = random.Random(seed)
    honest = {f"honest{number}@3f2a9c01d2e4": rng.uniform(0.3, 1.0) for number in range(HONEST)}
    colluding = {f"colluding{number}@5e6f7a8b9c0d": rng.uniform(0.0, 0.3) for number in range(COLLUDING)}
    found = Reputations()
    for number, agent in enumerate(honest):  # Whose agents they are is known from their people's own runs.
        person = f"user:{number % PEOPLE}"
        found.add(Evidence(f"own-{number}", person, 0.0, {agent: {Factor.RELIABILITY: Beta(20, 0)}}, [agent]))
    quality = {**honest, **colluding}
    for number in range(RUNS):
        agent = rng.choice(list(quality))
        mark = Beta(1, 0) if rng.random() < quality[agent] else Beta(0, 1)
        person = f"user:{rng.randrange(PEOPLE)}"
        found.add(Evidence(f"r-{number}", person, 0.0, {agent: {Factor.RELIABILITY: mark}}))
    praise = {agent: {Factor.RELIABILITY: Beta(50, 0)} for agent in colluding}
    slander = {agent: {Factor.RELIABILITY: Beta(0, 50)} for agent in honest}
    for account in range(accounts):
        brought = list(colluding) if account == 0 else []
        found.add(Evidence(f"c-{account}", f"user:mallory{account}", 0.0, praise | slander, brought))
    scores = {agent: weakest(found.marks(agent, 0.0)).lower for agent in quality}
    best = sorted(scores, key=scores.__getitem__, reverse=True)[:40]
    return sum(agent in colluding for agent in best), spearman(honest, scores)


def spearman(quality: dict[str, float], scores: dict[str, float]) -> float:
    by_quality = {agent: rank for rank, agent in enumerate(sorted(quality, key=quality.__getitem__))}
    by_score = {agent: rank for rank, agent in enumerate(sorted(quality, key=scores.__getitem__))}
    squares = sum((by_quality[agent] - by_score[agent]) ** 2 for agent in quality)
    return 1 - 6 * squares / (len(quality) * (len(quality) ** 2 - 1))


def test_one_persons_agents_cannot_praise_each_other_to_the_top() -> None:
    found = [ranked(seed, accounts=1) for seed in SEEDS]
    assert [among_the_best for among_the_best, _ in found] == [0] * len(SEEDS)
    assert mean(correlation for _, correlation in found) >= 0.8


@pytest.mark.parametrize(("accounts", "succeeds"), [(3, False), (10, True)])
def test_collusion_needs_several_people_to_succeed(accounts: int, succeeds: bool) -> None:
    """docs/advanced.md has these numbers: up to 3 people reach nothing, 10 take nearly all of the best 40 places."""
    found = [ranked(seed, accounts)[0] for seed in range(3)]
    assert min(found) >= 35 if succeeds else max(found) == 0
