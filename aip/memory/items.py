"""The data types of a memory: items, relations, queries and hits."""

from __future__ import annotations

import msgspec

UNKNOWN = -1  # A placeholder id that no item has.
FACT = "aip.fact"  # The `speaker` of the facts that consolidation makes (`facts.py`).


class Item(msgspec.Struct, frozen=True, array_like=True):
    """A remembered text with its source.

    Ids count up from 1 within a memory and are never reused. Journals store items by field position, so new fields must go at
    the end and have a default.
    """

    id: int
    text: str
    at_s: float  # When the text was last said, in seconds since 1970.
    person: str = ""  # The person whom the text is from or about.
    speaker: str = ""  # The agent that said the text to the person; "" if the person said it.
    session: str = ""  # The conversation in which the text was last said.
    run: str = ""
    importance: float = 0.5  # The importance ranges from 0 to 1.
    pinned: bool = False  # A pinned item is never evicted.
    replaced_by: int = 0  # The item that corrects this item; `UNKNOWN` if an import lacked that item.
    sources: tuple[int, ...] = ()  # The items that this item summarises.
    labels: tuple[str, ...] = ()  # The data labels of the run that stored the item, such as `secret`.
    earlier: tuple[tuple[float, str], ...] = ()  # Earlier (time, session) pairs, oldest first.
    # Digests of the latest `remember` calls that stored this text. They identify a retried call, which is then ignored.
    calls: tuple[int, ...] = ()
    # The marks of the conversations that have added the text. It goes when the last of them is deleted. This is empty if other
    # work has added the text too.
    chats: tuple[str, ...] = ()
    # If the item names no person: the `owner_digest` of the person whose work has first stored it. Their erasure lists it.
    writer: str = ""

    @property
    def times(self) -> tuple[tuple[float, str], ...]:
        """Every (time, session) at which the text was said, oldest first."""
        return (*self.earlier, (self.at_s, self.session))


class Relation(msgspec.Struct, frozen=True, array_like=True):
    """A statement of three parts, such as Ada · lives in · Oslo."""

    id: int  # Relations and items share one id sequence.
    subject: str
    relation: str
    object: str
    at_s: float
    source: int = 0  # The id of the item that states this relation.
    labels: tuple[str, ...] = ()
    chats: tuple[str, ...] = ()  # See `Item.chats`.
    writer: str = ""  # See `Item.writer`.


class Query(msgspec.Struct, frozen=True):
    """A search query. Its filters are applied before ranking."""

    text: str
    limit: int = 10
    near: str = ""  # An entity in the relation graph; items close to it rank higher.
    since_s: float | None = None
    until_s: float | None = None
    session: str = ""
    person: str = ""
    now_s: float | None = None  # The current time, for phrases such as "last week".


class Found(msgspec.Struct, frozen=True):
    """A search hit: the id of an item, and why it was found."""

    id: int
    score: float  # The score ranges from 0 to 1.
    weak: bool = False  # True if the hit is among the best available but barely matches.
    reasons: dict[str, float] = {}  # The score's components, such as `words`, `speaker` and `time`.
    path: tuple[str, ...] = ()  # The entities and relations that lead from the query to the hit.
    outdated: bool = False  # True if the text states a fact that was superseded since.
