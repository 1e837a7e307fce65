"""The contents of a memory: items and relations, and questions about them with their answers."""

from __future__ import annotations

import msgspec

UNKNOWN = -1  # An id that no item has.


class Item(msgspec.Struct, frozen=True, array_like=True):
    """A remembered text with its source.

    Ids count up from 1 within a memory and are never used again. New fields are added at the end, with a default: journals have
    items in this form.
    """

    id: int
    text: str
    at_s: float  # When it was last said, in seconds since 1970.
    person: str = ""  # The person whom it is from or about.
    speaker: str = ""  # An agent that said it to that person; "" if the person did.
    session: str = ""  # The conversation in which it was last said.
    run: str = ""
    importance: float = 0.5  # 0 to 1
    pinned: bool = False  # Retention never removes it.
    replaced_by: int = 0  # The item that corrects this one; `UNKNOWN` if an import did not bring it.
    sources: tuple[int, ...] = ()  # The items that it summarises.
    labels: tuple[str, ...] = ()  # Of the data that the remembering run had read, such as `secret`.
    earlier: tuple[tuple[float, str], ...] = ()  # When and in which session it was said before, oldest first.
    calls: tuple[int, ...] = ()  # Digests of the last calls that said it: a retry does not say it again.

    @property
    def times(self) -> tuple[tuple[float, str], ...]:
        """Each time that it was said, with its session."""
        return (*self.earlier, (self.at_s, self.session))


class Relation(msgspec.Struct, frozen=True, array_like=True):
    """A statement of three parts, such as Ada · lives in · Oslo."""

    id: int  # From the same numbers as items.
    subject: str
    relation: str
    object: str
    at_s: float
    source: int = 0  # The item that says so.
    labels: tuple[str, ...] = ()


class Query(msgspec.Struct, frozen=True):
    """A question. Each filter that is set holds before anything is ranked."""

    text: str
    limit: int = 10
    near: str = ""  # A thing of the relations: what is close to it is lifted.
    since_s: float | None = None
    until_s: float | None = None
    session: str = ""
    person: str = ""
    now_s: float | None = None  # The time of the question, for words such as "last week".


class Found(msgspec.Struct, frozen=True):
    """A hit: the id of an item, and why it was found."""

    id: int
    score: float  # 0 to 1
    weak: bool = False  # Close to nothing that was asked, but the best there is.
    reasons: dict[str, float] = {}  # The shares in the score, such as `words`, `speaker` and `time`.
    path: tuple[str, ...] = ()  # The things and relations that lead to it from those of the question.
