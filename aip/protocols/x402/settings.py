"""The `facilitator` section of aip.yaml: the credentials for an x402 facilitator.

The credentials are not in gateway.yaml, because AIP's bank needs them even while no gateway is running. The bank asks the
facilitator about payments whose outcome is unknown.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator, Field, model_validator

from ...governance.effects.destination import check_gateway
from ...governance.effects.vault import check_reference
from ...storage.settings.file import Section

NAME = "facilitator"


def _headers(headers: dict[str, str]) -> dict[str, str]:
    if not headers:
        return headers
    # Imported late, since every reader of aip.yaml imports this module.
    from ...governance.effects.http import check_headers

    return check_headers(headers)


class FacilitatorSettings(Section):
    """The credentials for the payment facilitator that gateway.yaml names (docs/advanced.md).

    They are read again for each request to the facilitator.
    """

    url: Annotated[
        str,
        AfterValidator(lambda text: text and check_gateway(text).rstrip("/")),
        Field(description="The facilitator, as in gateway.yaml. No other gets this login."),
    ] = ""
    headers: Annotated[dict[str, str], AfterValidator(_headers)] = Field(
        default={}, description="Sent with each request; values may contain secret:NAME."
    )
    coinbase_key_id: Annotated[
        str, Field(max_length=256, description="For Coinbase's facilitator: the id of a secret API key.")
    ] = ""
    coinbase_key: Annotated[
        str,
        AfterValidator(lambda text: text and check_reference(text)),
        Field(description="That key, which signs a token for each request: secret:NAME."),
    ] = ""

    @model_validator(mode="after")
    def _is_whole(self) -> FacilitatorSettings:
        if bool(self.coinbase_key_id) != bool(self.coinbase_key):
            raise ValueError("coinbase_key_id and coinbase_key go together: set both or neither")
        if bool(self.url) != bool(self.headers or self.coinbase_key):
            raise ValueError(
                "the facilitator's login is incomplete: set `url`, and also `headers` or `coinbase_key`"
            )
        if self.coinbase_key and any(name.lower() == "authorization" for name in self.headers):
            raise ValueError("`coinbase_key` sets the Authorization header: remove it from `headers`")
        return self
