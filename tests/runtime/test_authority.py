"""No part of an authority is lost in any form that it takes (G8)."""

import msgspec

from aip.base.ids import PLAN_RULES, PLAN_SETTING
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.authority import Authority

LABELS = (PLAN_SETTING, "deny"), (PLAN_RULES, "r-1 digest"), ("data", "secret,pii")
# Each field has its name as its value, so a new field is checked without a change here.
FULL = Authority(**{name: name for name in Authority.__struct_fields__} | {"labels": LABELS})
CALL = "e-1", Kind.CALL, "clerk/a", "bank/b", "pay", b"\xc0"


def test_an_envelope_keeps_the_whole_authority():
    assert Authority.of(FULL.envelope(*CALL), "another run", "another session") == FULL
    assert Envelope(*CALL, **FULL.fields()) == FULL.envelope(*CALL)


def test_the_other_fields_of_an_envelope_land_under_their_names():
    names = "sequence deadline origin idempotency_key causation trace chain incarnation answers deadline_max for_model"
    given = {name: name for name in names.split()}
    assert FULL.envelope(*CALL, **given) == msgspec.structs.replace(FULL.envelope(*CALL), **given)


def test_a_durable_message_keeps_the_whole_authority():
    new = FULL.message("clerk/a", "bank/b", b"\xc0", "pay", "key")
    assert Authority.of_message(new, new.credential, "r-1 digest", new.data) == FULL
