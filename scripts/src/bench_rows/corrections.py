"""Whether a recall gives what holds now, after a person has corrected it (`corrections.txt`).

All cases are one person's memory. Each message is a conversation of its own, a day after the last, and the agent's reply repeats
it. The search was tuned on the cases with odd numbers. With `AIP_BENCH_MODEL`, the URL of an OpenAI-compatible server, that
server's model also consolidates each message.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import httpx2

from aip.memory.consolidation import KNOWN_MAX, request_for
from aip.memory.embedding import load
from aip.memory.fact_checks import checked
from aip.memory.items import Item, Query
from aip.memory.rows import moment
from aip.memory.search import MemorySearch
from aip.memory.settings import STATIC
from aip.memory.store import MemoryStore

from .row import Row

BENCH = "memory"
MODEL = "AIP_BENCH_MODEL"
PERSON = "user:kim"
THINGS = ("lamp", "kettle", "blanket", "desk chair", "mirror")
FIRST_S, DAY_S = 1.7e9, 86_400.0
RECALLED = 5
ALL, SAMPLE = (
    slice(None),
    slice(10, 30),
)  # A real model gets the sample, since it takes seconds for each message.

Ask = Callable[[dict[str, Any]], Any]


class Case(NamedTuple):
    question: str
    old: str
    new: str
    first: str
    correction: str
    request: str


def cases() -> list[Case]:
    lines = Path(__file__).with_suffix(".txt").read_text().splitlines()
    return [Case(*map(str.strip, line.split("|"))) for line in lines if not line.startswith("#")]


def rows(embedding: str = STATIC) -> Iterator[Row]:
    yield from measured(embedding, "without a model", None)
    yield from measured(embedding, "consolidated by the labels", by_labels)
    if url := os.environ.get(MODEL):
        yield from measured(
            embedding, "consolidated by a model", lambda request: _asked(url, request), SAMPLE
        )


def measured(embedding: str, how: str, ask: Ask | None, part: slice = ALL) -> Iterator[Row]:
    """Correct the held-out cases alone. The others then show what a preference for newer texts costs."""
    chosen = cases()[part]
    others, held_out = chosen[::2], chosen[1::2]
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(filled(Path(folder) / "kim", embedding, chosen, ask)) as store,
    ):
        for what, asked in (
            ("corrected", [(case.question, case.new) for case in held_out]),
            ("uncorrected", [(case.question, case.old) for case in others]),
        ):
            for place, count in (("first", 1), (f"among {RECALLED}", RECALLED)):
                right = sum(
                    any(value in item.text for item, _ in store.recall(Query(question, RECALLED))[:count])
                    for question, value in asked
                )
                name = f"corrections, {embedding}, {how}: the {what} value is {place}"
                yield Row(
                    BENCH, name, right / len(asked), "", more_is_better=True, note=f"{len(asked)} cases"
                )


def filled(folder: Path, embedding: str, chosen: Sequence[Case], ask: Ask | None) -> MemoryStore:
    model, corrected = load(embedding), chosen[1::2]
    store = MemoryStore(folder, lambda: MemorySearch(model))
    requests = [case.request.format(thing) for thing in THINGS for case in chosen if case.request]
    for day, text in enumerate(
        [*(case.first for case in chosen), *requests, *(case.correction for case in corrected)]
    ):
        at_s, session = FIRST_S + day * DAY_S, f"day {day}"
        (id,) = store.remember([text], Item(0, "", at_s, PERSON, session=session))
        (reply,) = store.remember([f"Understood: {text}"], Item(0, "", at_s + 1, PERSON, "support", session))
        if ask is not None:
            facts = store.known_facts(Query(text, KNOWN_MAX, person=PERSON))
            known = [{"id": fact.id, "text": fact.text} for fact in facts]
            exchange: dict[str, Any] = {"message": text, "asked": "", "at": moment(at_s), "known": known}
            accepted = checked(ask(request_for(**exchange))["facts"], exchange, model and load(STATIC))
            store.remember_facts(accepted, id, reply, session, ())
        while store.embed():
            continue
    return store


def by_labels(request: dict[str, Any]) -> Any:
    """Answer as a model that makes no mistake. Its facts are the messages, and it replaces only facts that it reads."""
    given = json.loads(request["messages"][-1]["content"])
    for case in cases():
        if given["message"] == case.correction:
            old = [fact["id"] for fact in given["known_facts"] if fact["text"] == case.first]
            return {"facts": [{"text": case.correction, "replaces": old}]}
        if given["message"] == case.first:
            return {"facts": [{"text": case.first, "replaces": []}]}
    return {"facts": []}


def _asked(url: str, request: dict[str, Any]) -> Any:
    form = {
        "type": "json_schema",
        "json_schema": {"name": "facts", "schema": request["schema"], "strict": True},
    }
    body = {"messages": request["messages"], "response_format": form, "temperature": 0, "max_tokens": 200}
    choice = (
        httpx2.post(f"{url}/chat/completions", json=body, timeout=600).raise_for_status().json()["choices"][0]
    )
    return json.loads(choice["message"]["content"]) if choice["finish_reason"] == "stop" else {"facts": []}
