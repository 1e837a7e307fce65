"""Sites: platforms of their own that belong to a headquarters, as `site:` of aip.yaml says.

    site: {of: "https://hq.example.com", key: "secret:HQ", alone: 7d}

    with a line            each order that stands at headquarters is raised here as well, unless an order here is as strict
    without, up to `alone` the site works on
    longer                 no effect begins (`SiteAlone`), until headquarters answers again

Headquarters only ever makes the site stricter: an order that is lifted there stands here until the site's operators lift it, and
one that they lift here returns as long as it stands there. Orders on nodes and pools are about headquarters' own machines.

When effects end is a time in the fence page (`lease.py`), so it holds without any running actor. The last contact is in
`headquarters.json` beside it. The site's owner can change both, and `site:`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any

import msgspec
from pydantic import AfterValidator, Field, model_validator

from ...base.formats.amounts import DURATION_MAX_S, duration_s
from ...base.system.private_file import write_private
from ...errors import UsageError
from ...storage.settings.file import Section
from ..effects.destination import check_gateway
from ..effects.vault import check_reference
from .orders import DRILL, KillOrder, KillOrders, new_order, stricter

NAME = "site"
FILE = "headquarters.json"
ALONE = "7d"
OWN_PLACES = ("node:", "pool:")
PROBLEM_CHARS_MAX = 500
BY = "headquarters: "  # Before the name of who has raised an order there.


def _duration(text: str) -> str:
    if not 0 < (duration_s(text) or 0.0) <= DURATION_MAX_S:
        raise ValueError("a duration, such as 12h or 7d")
    return text


class SiteSettings(Section):
    """The headquarters of a site: its kill orders hold here, too. Changes apply within a second."""

    of: Annotated[
        str,
        AfterValidator(lambda text: check_gateway(text) if text else text),
        Field(description="The gateway of headquarters.", examples=["https://hq.example.com"]),
    ] = ""
    key: Annotated[
        str,
        AfterValidator(lambda text: text and check_reference(text)),
        Field(description="A key for that gateway, with the scope kill.", examples=["secret:HQ"]),
    ] = ""
    alone: Annotated[
        str,
        AfterValidator(_duration),
        Field(description="How long effects continue without contact with headquarters."),
    ] = ALONE
    ca_file: Annotated[str, Field(description="Trusted instead of the system's authorities.")] = ""

    @model_validator(mode="after")
    def _is_whole(self) -> SiteSettings:
        if self.model_fields_set and not (self.of and self.key):
            raise ValueError("a site has `of` and `key`")
        return self

    @property
    def alone_s(self) -> float:
        return duration_s(self.alone) or 0.0


class Contact(msgspec.Struct, frozen=True):
    """The last contact with headquarters."""

    of: str
    heard_at: float  # Of a site that never had any: when it began.
    alone_until: int  # When effects end.
    problem: str = ""  # Why there is none now.


_contact = msgspec.json.Decoder(Contact)
_encode = msgspec.json.Encoder().encode


def read_contact(fence: Path) -> Contact | None:
    """The last contact, from the folder of the kill fence; None for a platform that is no site."""
    try:
        return _contact.decode((fence / FILE).read_bytes())
    except (FileNotFoundError, msgspec.DecodeError):  # A power cut may leave an empty file.
        return None


def write_contact(fence: Path, contact: Contact | None) -> None:
    if contact is None:
        (fence / FILE).unlink(missing_ok=True)
    else:
        write_private(fence / FILE, _encode(contact), replace=True, sync=False)


def headquarters_status(fence: Path, now: float) -> dict[str, Any] | None:
    """The contact as `aip status` has it: `left_s` until effects end, 0 if they have ended."""
    contact = read_contact(fence)
    if contact is None:
        return None
    return {
        "of": contact.of,
        "silent_s": max(0.0, now - contact.heard_at),
        "left_s": max(0.0, contact.alone_until - now),
        "problem": contact.problem,
    }


def stricter_here(theirs: Iterable[KillOrder], ours: KillOrders, now: float) -> Iterator[KillOrder]:
    """The orders to raise here, of those that stand at headquarters."""
    for order in theirs:
        if order.target == DRILL or order.target.startswith(OWN_PLACES):
            continue
        by = order.by if order.by.startswith(BY) else f"{BY}{order.by}"
        try:
            raised = new_order(order.target, by, order.reason, now, order.level, order.rate)
        except UsageError:  # Headquarters has a later AIP, with targets that do not exist here.
            continue
        known = ours.standing.get(raised.target)
        if known is None or stricter(known, raised) is not known:
            yield raised
