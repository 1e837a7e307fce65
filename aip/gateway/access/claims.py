"""Pure functions that extract a person's name, account and attributes from the verified claims of a token.

**An email address** is used neither as a name nor as an attribute if the issuer marks it as unverified. Two flags apply to the
claim `email` and to every claim with the same value: `email_verified` (OpenID Connect Core 1.0, 5.1) and Microsoft Entra's
`xms_edov`. The flag `NAME_verified` applies to the claim `NAME`, such as `phone_number`. If an address has no flag, the
issuer's `trust_emails` setting decides whether it is used.

**An account** is the identity that survives a change of name (OpenID Connect Core 1.0, 5.7). Its id is `sub`, with two
exceptions. Entra's `sub` differs per application, so `oid` is used. Okta's access tokens hold the login in `sub`, and the
stable id in `uid`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...base.principals import is_address, is_same
from ...governance.projects import KeyRefused
from ...governance.projects.bindings import Account
from ..settings import ADDRESS_CLAIMS, Issuer

OF_EMAIL = ("email_verified", "xms_edov")
VERIFIED = (True, "true", "True", "1")  # Some issuers send the flag as a string.
# The value of such a claim belongs to one person, but can later pass to another. So it is tied to a permanent account id. Other
# claims are not tied to an account, since people may share a value on purpose, such as a team name.
CHANGEABLE = (*ADDRESS_CLAIMS, "phone_number", "username", "cognito:username")


def claim_in(claims: Mapping[str, Any], name: str) -> Any:
    """Return the claim `name`, or else the nested claim at that dotted path, such as Keycloak's `realm_access.roles`.

    The exact name is tried first, because Auth0's claim names are URLs and so contain dots.
    """
    if name in claims:
        return claims[name]
    values = (
        claim_in(inner, name[len(outer) + 1 :])
        for outer, inner in claims.items()
        if isinstance(inner, dict) and name.startswith(f"{outer}.")
    )
    return next((value for value in values if value is not None), None)


def is_verified(claims: Mapping[str, Any], name: str) -> bool | None:
    """Return whether the issuer has verified this claim, or None if the token does not state it."""
    value, email = str(claim_in(claims, name)), claims.get("email")
    is_email = is_same(value, email) if isinstance(email, str) else is_address(value)
    flags = [claim_in(claims, key) for key in (f"{name}_verified", *(OF_EMAIL if is_email else ()))]
    verdicts = [verdict in VERIFIED for verdict in flags if verdict is not None]
    return all(verdicts) if verdicts else None


def _lacks_trust(claims: Mapping[str, Any], name: str, issuer: Issuer) -> bool:
    """Return whether the issuer's setting `trust_emails: false` rules out the claim `name`.

    The setting rules out an email address if the token does not say whether the address is verified.
    """
    is_email = name == "email" or is_address(str(claim_in(claims, name)))
    return issuer.trust_emails is False and is_email and is_verified(claims, name) is None


def account_in(claims: Mapping[str, Any], issuer: Issuer) -> Account:
    """Return the person's name and permanent account id from a token's claims. Raises `KeyRefused`."""
    if not isinstance(name := claim_in(claims, issuer.person), str) or not name:
        raise KeyRefused(
            f"the token has no claim `{issuer.person}` that names a person",
            hint="have the issuer add it, or change `person` of the issuer in gateway.yaml",
        )
    if is_verified(claims, issuer.person) is False:
        label = "email address" if issuer.person == "email" else f"claim `{issuer.person}`"
        raise KeyRefused(
            f"the token's issuer has not verified its {label}",
            hint="verify it in your account with the issuer",
        )
    if _lacks_trust(claims, issuer.person, issuer):
        raise KeyRefused(
            "the token does not say that its email address is verified",
            hint="have the issuer add `email_verified` or `xms_edov`, or change `trust_emails` in gateway.yaml",
        )
    return Account(name, _account_id(claims, issuer, name), f"{issuer.person} {issuer.subject or ''}".strip())


def _account_id(claims: Mapping[str, Any], issuer: Issuer, name: str) -> str:
    """Return the token's permanent account id, which protects a reassignable `name` such as an email address.

    Return "" if `name` is itself permanent.
    """
    key = issuer.subject
    if key is None:
        if issuer.person == "sub" or not (issuer.person in CHANGEABLE or is_address(name)):
            return ""
        key = (
            "oid" if claims.keys() >= {"oid", "tid"} else "uid" if claims.keys() >= {"uid", "cid"} else "sub"
        )
    if not isinstance(id := claim_in(claims, key), str) or not id:
        raise KeyRefused(
            f"the token has no claim `{key}` that identifies its account",
            hint="have the issuer add it, or change `subject` of the issuer in gateway.yaml",
        )
    return "" if key == issuer.person else id


def attributes_in(claims: Mapping[str, Any], issuer: Issuer) -> dict[str, Any]:
    """Return the attributes that gateway.yaml lists for the issuer, omitting unverified or untrusted claims."""
    counting = {
        name: claim
        for name, claim in issuer.attributes.items()
        if is_verified(claims, claim) is not False and not _lacks_trust(claims, claim, issuer)
    }
    return plain_claims(claims, counting)


def plain_claims(claims: Mapping[str, Any], named: Mapping[str, str]) -> dict[str, Any]:
    """Return a person's attributes. `named` maps each attribute name to the claim that supplies it."""
    return {name: value for name, claim in named.items() if _is_plain(value := claim_in(claims, claim))}


def _is_plain(value: object) -> bool:
    """Return whether a claim is a scalar or a list of scalars. Policy rules compare nothing more deeply nested."""
    if isinstance(value, list):
        return all(isinstance(item, str | int | float | bool) for item in value)
    return isinstance(value, str | int | float | bool)
