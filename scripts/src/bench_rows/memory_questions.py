"""Public questions with the texts that answer them. The data is not part of AIP; a file's form is known by its keys.

    REALTALK    Lee et al., 2025: github.com/danny911kr/REALTALK, data/Chat_*.json. Two people write to each other for 21 days.
                The search was tuned on the chats with odd numbers; those with even numbers are held out.
    FriendsQA   Yang and Choi, 2019: github.com/emorynlp/FriendsQA, dat/. Scenes of a television series, pooled into one memory.
                The search was tuned on friendsqa_dev.json; friendsqa_tst.json is held out.
    MuSiQue     Trivedi et al., 2022. One JSON object a line, or a list of them. The paragraphs of all questions are pooled. A
                question needs two to four paragraphs, which name each other's subjects.

A message is one item, with its sender as `person`, its session and its time. Evidence that names no message of the file is left
out, and so is a question without any other.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from aip.errors import UsageError
from aip.memory.items import Item

TUNING, HELD_OUT = "REALTALK, tuning half", "REALTALK, held-out half"
FORMS = "name a file of REALTALK, FriendsQA or MuSiQue, or a folder with such files"


@dataclass(slots=True)
class Questions:
    """The items of one memory, and for each question the ids of those that answer it."""

    name: str
    items: list[Item] = field(default_factory=list)
    asked: list[tuple[str, set[int]]] = field(default_factory=list)


def read_all(path: Path) -> dict[str, list[Questions]]:
    """The memories of a file, or of the files directly in a folder, by the name of their set."""
    files = sorted([*path.glob("*.json"), *path.glob("*.jsonl")]) if path.is_dir() else [path]
    if not files:
        raise UsageError(f"{path} has no JSON files", hint=FORMS)
    sets: dict[str, list[Questions]] = {}
    for one in map(read, files):
        sets.setdefault(one.name, []).append(one)
    return sets


def read(path: Path) -> Questions:
    try:
        text = path.read_bytes()
        try:
            data = json.loads(text)
        except json.JSONDecodeError:
            data = [json.loads(line) for line in text.splitlines() if line.strip()]
        if "qa" in data:
            found = _realtalk(path.stem, data)
        elif "data" in data:
            found = _friends(path.stem, data["data"])
        else:
            found = _musique(path.stem, data if isinstance(data, list) else [data])
    except (ValueError, LookupError, TypeError) as error:
        raise UsageError(f"{path} has an unknown form: {error}", hint=FORMS) from None
    found.asked = [(question, right) for question, right in found.asked if right]
    if not found.asked:
        raise UsageError(f"{path} has no question with evidence", hint=FORMS)
    return found


def _realtalk(name: str, data: dict[str, Any]) -> Questions:
    if number := re.match(r"Chat_(\d+)", name):
        name = TUNING if int(number[1]) % 2 else HELD_OUT
    found, ids = Questions(name), dict[str, int]()
    for session in filter(re.compile(r"session_\d+").fullmatch, data):
        for turn in data[session]:
            at = datetime.strptime(turn["date_time"], "%d.%m.%Y, %H:%M:%S").replace(tzinfo=UTC)
            id = ids[turn["dia_id"]] = len(found.items) + 1
            found.items.append(Item(id, turn["clean_text"], at.timestamp(), turn["speaker"], session=session))
    for one in data["qa"]:
        evidence = re.findall(r"D\d+:\d+", " ".join(one["evidence"]))
        found.asked.append((one["question"], {ids[turn] for turn in evidence if turn in ids}))
    return found


def _friends(name: str, scenes: list[Any]) -> Questions:
    found = Questions(name)
    for scene in scenes:
        (part,) = scene["paragraphs"]
        ids = {}
        for turn in part["utterances:"]:
            id = ids[turn["uid"]] = len(found.items) + 1
            person = next((one for one in turn["speakers"] if not one.startswith("#")), "")
            found.items.append(Item(id, turn["utterance"], 0.0, person, session=scene["title"]))
        for one in part["qas"]:
            found.asked.append((one["question"], {ids[answer["utterance_id"]] for answer in one["answers"]}))
    return found


def _musique(name: str, records: list[Any]) -> Questions:
    found, ids = Questions(name), dict[str, int]()
    for record in records:
        right = set()
        for paragraph in record["paragraphs"]:
            whole = f"{paragraph['title']}\n{paragraph['paragraph_text']}"
            id = ids.setdefault(whole, len(ids) + 1)
            if paragraph["is_supporting"]:
                right.add(id)
        found.asked.append((record["question"], right))
    found.items = [Item(id, text, at_s=0.0) for text, id in ids.items()]
    return found
