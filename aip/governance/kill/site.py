"""Sites: separate platforms that follow the kill orders of a headquarters platform, as set under `site:` in aip.yaml.

    site: {of: "https://hq.example.com", key: "secret:HQ", alone: 7d}

    link to headquarters     behaviour of the site
    connected                it copies each order in force at headquarters, unless it already has one at least as strict
    down for up to `alone`   it keeps working
    down for longer          it starts no effects (`SiteAlone`) until headquarters answers again

Headquarters can only make the site stricter. If headquarters lifts an order, the site's copy stays in force until the site's
operators lift it. If they lift a copy while the original is still in force, the site copies the order again. Orders on nodes
and pools apply only to headquarters' own machines.

Every guard reads the deadline for starting effects from shared memory (`lease.py`). So the deadline applies even if no actor is
running. The time of the last contact is in `headquarters.json`. The site's owner can change both times, and the `site:`
setting.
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
BY = "headquarters: "  # This prefixes the author's name in kill orders that are copied from headquarters.


def _duration(text: str) -> str:
    if not 0 < (duration_s(text) or 0.0) <= DURATION_MAX_S:
        raise ValueError("expected a duration, such as 12h or 7d")
    return text


class SiteSettings(Section):
    """The headquarters platform whose kill orders also apply to this site. Changes apply within a second."""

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
            raise ValueError(
                "a site needs `of` and `key`: the URL of its headquarters, and an access key for it"
            )
        return self

    @property
    def alone_s(self) -> float:
        return duration_s(self.alone) or 0.0


class Contact(msgspec.Struct, frozen=True):
    """The last contact with headquarters."""

    of: str
    heard_at: float  # The time of the last contact, or of the site's start if there was none.
    alone_until: int  # The time at which effects stop unless there is another contact.
    problem: str = ""  # The reason why headquarters is currently unreachable.


_contact = msgspec.json.Decoder(Contact)
_encode = msgspec.json.Encoder().encode


def read_contact(fence: Path) -> Contact | None:
    """Read the last contact with headquarters from `fence`, the folder of kill orders. None if this platform is not a site."""
    try:
        return _contact.decode((fence / FILE).read_bytes())
    except FileNotFoundError, msgspec.DecodeError:  # A power cut may leave an empty file.
        return None


def write_contact(fence: Path, contact: Contact | None) -> None:
    if contact is None:
        (fence / FILE).unlink(missing_ok=True)
    else:
        write_private(fence / FILE, _encode(contact), replace=True, sync=False)


def headquarters_status(fence: Path, now: float) -> dict[str, Any] | None:
    """Return the state of this site's link to its headquarters platform, or None if this platform is not a site.

    `fence` is the folder of the kill orders. In the result, `left_s` is the time until effects stop for lack of contact.
    """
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
    """Yield the orders to issue on this site: headquarters' orders that are stricter than the local ones."""
    for order in theirs:
        if order.target == DRILL or order.target.startswith(OWN_PLACES):
            continue
        by = order.by if order.by.startswith(BY) else f"{BY}{order.by}"
        try:
            raised = new_order(order.target, by, order.reason, now, order.level, order.rate)
        except UsageError:  # Skip a kill order whose kind of target only the newer AIP at headquarters knows.
            continue
        current = ours.standing.get(raised.target)
        if current is None or stricter(current, raised) is not current:
            yield raised
