"""Credentials of persons: what verifies, what does not, and what a narrowed one allows."""

import base64

import msgspec
import pytest
from hypothesis import given, strategies as st

from aip.errors import UsageError
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.credential import (
    CALL,
    CONDITIONS_MAX,
    CREDENTIAL_BYTES_MAX,
    MAY,
    Claims,
    CredentialInvalid,
    Credentials,
    attributes_of,
    condition,
    end_after,
    narrowed,
)

KEY = bytes(range(32))
CREDENTIALS = Credentials(KEY, "user:root")
ADA = Claims("user:ada", ("operator", "viewer"), attributes_of({"team": "red", "level": 3}), "acme", 7, 2e9)

_encode = msgspec.msgpack.encode


def parts_of(credential):
    return msgspec.msgpack.decode(base64.urlsafe_b64decode(credential + "=" * (-len(credential) % 4)))


def text_of(parts):
    return base64.urlsafe_b64encode(_encode(parts)).decode().rstrip("=")


def test_credential_round_trips_its_claims():
    assert CREDENTIALS.verify(CREDENTIALS.issue(ADA)).claims == ADA


def test_a_credential_of_another_platform_does_not_verify():
    with pytest.raises(CredentialInvalid, match="another platform"):
        Credentials(b"x" * 32, "user:root").verify(CREDENTIALS.issue(ADA))


def test_a_holder_narrows_without_a_key():
    credential = narrowed(CREDENTIALS.issue(ADA), condition(MAY, ["tools.git.git_log"]))
    read = CREDENTIALS.verify(credential)
    assert read.claims == ADA
    assert read.allows(["tools.git"], "git_log", by_agent=True)
    assert not read.allows(["tools.git"], "git_show", by_agent=True)
    assert read.allows(
        ["historian"], "ask", by_agent=False
    )  # What the person asks for is another condition's.


def test_every_condition_has_to_hold():
    credential = CREDENTIALS.issue(
        ADA, [condition(MAY, ["tools.*"]), condition(MAY, ["tools.git.*", "desk.ask"])]
    )
    read = CREDENTIALS.verify(credential)
    assert read.allows(["tools.git"], "git_log", by_agent=True)
    assert not read.allows(["tools.mail"], "send", by_agent=True)
    assert not read.allows(["desk"], "ask", by_agent=True)


def test_a_condition_cannot_be_removed_changed_or_reordered():
    one, other = condition(MAY, ["a.b"]), condition(CALL, ["c.d"])
    claims, conditions, seal = parts_of(CREDENTIALS.issue(ADA, [one, other]))
    _, _, first_seal = parts_of(CREDENTIALS.issue(ADA, [one]))
    for forged in (
        [claims, conditions[:1], seal],
        [claims, conditions[:0], seal],
        [claims, conditions[::-1], seal],
        [claims, [one, condition(CALL, ["*"])], seal],
        [claims, [*conditions, condition(MAY, ["*"])], seal],
        [claims, conditions, first_seal],
        [_encode(msgspec.structs.replace(ADA, roles=("admin",))), conditions, seal],
    ):
        with pytest.raises(CredentialInvalid, match="does not verify"):
            CREDENTIALS.verify(text_of(forged))


def test_a_condition_that_is_not_known_is_refused():
    credential = narrowed(CREDENTIALS.issue(ADA), "before 2026-01-01")
    with pytest.raises(CredentialInvalid, match="'before'"):
        CREDENTIALS.verify(credential)


def test_a_credential_takes_a_limited_number_of_conditions():
    credential = CREDENTIALS.issue(ADA, [condition(MAY, ["*"])] * CONDITIONS_MAX)
    CREDENTIALS.verify(credential)
    with pytest.raises(UsageError, match="at most"):
        narrowed(credential, condition(MAY, ["*"]))
    claims, _, seal = parts_of(credential)
    with pytest.raises(CredentialInvalid, match=r"10000 conditions|characters is not read"):
        CREDENTIALS.verify(text_of([claims, ["x"] * 10_000, seal]))


def test_a_credential_has_a_largest_size():
    with pytest.raises(UsageError, match="larger than"):
        CREDENTIALS.issue(msgspec.structs.replace(ADA, attributes=(("all", "x" * CREDENTIAL_BYTES_MAX),)))
    with pytest.raises(CredentialInvalid, match="is not read"):
        CREDENTIALS.verify("A" * 10**7)


@given(
    st.text(max_size=200) | st.binary(max_size=200).map(lambda data: base64.urlsafe_b64encode(data).decode())
)
def test_malformed_credential_is_refused(text):
    with pytest.raises(CredentialInvalid):
        CREDENTIALS.verify(text or "-")


@given(st.integers(min_value=0), st.integers(min_value=1, max_value=255))
def test_no_changed_byte_verifies(place, flip):
    data = bytearray(base64.urlsafe_b64decode(CREDENTIALS.issue(ADA, [condition(MAY, ["a.b"])]) + "=="))
    data[place % len(data)] ^= flip
    with pytest.raises(CredentialInvalid):
        CREDENTIALS.verify(base64.urlsafe_b64encode(data).decode().rstrip("="))


@pytest.mark.parametrize(
    "patterns", [[], [""], ["a b"], ["a..b"], ["*.b"], ["a.*.b"], ["a\nb"], ["x"] * 257, [7]]
)
def test_invalid_capability_pattern_is_refused(patterns):
    with pytest.raises(UsageError):
        condition(MAY, patterns)


def message(**fields):
    return Envelope("m-1", Kind.CALL, "client/x", "greeter/ada", "greet", b"", **fields)


def test_missing_credential_means_the_owner_only_in_the_default_project():
    assert CREDENTIALS.of(message()).claims == Claims("user:root", ("operator",))
    assert CREDENTIALS.of(message(tenant="acme")).claims == Claims("user:nobody")


def test_work_without_a_credential_can_be_narrowed_too():
    credential = CREDENTIALS.narrowed(message(), condition(MAY, ["a.b"]), ends_at=2e9)
    read = CREDENTIALS.verify(credential)
    assert (read.claims.person, read.claims.roles, read.claims.expires_at) == (
        "user:root",
        ("operator",),
        2e9,
    )
    assert not read.allows(["c"], "d", by_agent=True)


def test_narrowed_credential_has_the_epoch_of_the_newest_kill_order():
    """Else an order that revoked credentials would keep narrowed work from its agents for ever, also after it was lowered."""
    credentials = Credentials(KEY, "user:root", lambda: 5)
    credential = credentials.narrowed(message(), condition(MAY, ["a.b"]), ends_at=2e9)
    assert credentials.verify(credential).claims.epoch == 5


def test_calls_of_one_person_share_a_credential_for_a_while():
    ends = {end_after(1_000_000_000 + second) for second in range(0, 3_600, 60)}
    assert len(ends) <= 7
    assert min(ends) >= 1_000_000_000
