"""The person behind a message, as the guard checks them: which credential counts, where, and for what."""

import msgspec
import pytest

from aip.actors.guard.principal import OtherProject, PrincipalCheck
from aip.errors import Killed
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.credential import CALL, MAY, Claims, CredentialInvalid, Credentials, condition

NOW = 1_000.0
CREDENTIALS = Credentials(b"k" * 32, "user:root")
ADA = Claims("user:ada", ("operator",), project="acme", epoch=3, expires_at=NOW + 60)
HISTORIAN = "llm-agent.1a2b3c4d@acme.0123456789ab/r-01jd8vz3e5m2k9q7xa.historian.0"
GIT = "tool-server.5e6f7a8b@acme.0123456789ab/r-01jd8vz3e5m2k9q7xa.tools.git.0"


def message(credential, sender="run/r-1", recipient=HISTORIAN, capability="ask", tenant="acme"):
    return Envelope(
        "m-1", Kind.CALL, sender, recipient, capability, b"", tenant=tenant, credential=credential
    )


def refusal(envelope, void=lambda envelope, issued: None, now=NOW):
    return PrincipalCheck(CREDENTIALS, void).peek(envelope, now)


def test_a_credential_is_valid_until_it_expires():
    credential = CREDENTIALS.issue(ADA)
    assert refusal(message(credential)) is None
    expired = refusal(message(credential), now=NOW + 61)
    assert isinstance(expired, CredentialInvalid)
    assert "user:ada expired 1 s ago" in expired.message


def test_a_credential_is_valid_only_in_its_project():
    north = CREDENTIALS.issue(msgspec.structs.replace(ADA, project="north"))
    assert isinstance(refusal(message(north)), OtherProject)


def test_a_credential_of_another_platform_is_refused():
    other = Credentials(b"o" * 32, "user:root").issue(ADA)
    assert isinstance(refusal(message(other)), CredentialInvalid)


def test_a_revoke_order_voids_earlier_credentials():
    """K10."""

    def void(envelope, issued):
        return Killed("revoked") if issued < 4 else None

    assert isinstance(refusal(message(CREDENTIALS.issue(ADA)), void), Killed)
    later = CREDENTIALS.issue(msgspec.structs.replace(ADA, epoch=4))
    assert refusal(message(later), void) is None
    assert refusal(message(""), void) is None  # The owner's own: there is nothing to revoke.


def test_a_tasks_may_condition_limits_calls_by_agents():
    narrow = CREDENTIALS.issue(ADA, [condition(MAY, ["tools.git.git_log"])])
    assert refusal(message(narrow)) is None
    assert refusal(message(narrow, HISTORIAN, GIT, "git_log")) is None
    assert refusal(message(narrow, HISTORIAN, GIT, "aip.describe")) is None
    refused = refusal(message(narrow, HISTORIAN, GIT, "git_show"))
    assert isinstance(refused, CredentialInvalid)
    assert "may not ask" in refused.message


def test_a_keys_call_condition_limits_calls_by_its_person():
    narrow = CREDENTIALS.issue(ADA, [condition(CALL, ["historian.ask"])])
    assert refusal(message(narrow)) is None
    assert refusal(message(narrow, HISTORIAN, GIT, "git_log")) is None
    assert isinstance(refusal(message(narrow, recipient=GIT, capability="git_log")), CredentialInvalid)


@pytest.mark.parametrize("name", ["historian", "llm-agent", "llm-agent.1a2b3c4d"])
def test_a_condition_matches_an_agents_plan_class_or_type_name(name):
    narrow = CREDENTIALS.issue(ADA, [condition(CALL, [f"{name}.ask"])])
    assert refusal(message(narrow)) is None
