"""The operator's list of connectors: `AIP_HOME/effects.yaml`.

    connectors:
      tickets:
        connector: http
        allow:
          - {url: "https://api.example.com/v1/tickets", methods: [POST]}
        headers: {Authorization: "Bearer secret:TICKETS_TOKEN"}
      reports: {connector: file, root: /srv/reports}

The file belongs to the operator, not to a plan: a plan that could describe a connector could send the operator's secrets
anywhere. A plan names the connectors that its agents may use.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Annotated, Any

import yaml
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator, model_validator

from ...errors import UserError
from .connector import Connector
from .destination import Resolve, resolve
from .file import FileConfig, FileConnector
from .http import HttpConfig, HttpConnector, Identify
from .identity import Identities
from .platform import PlatformConfig, PlatformConnector
from .process import ProcessConfig, ProcessConnector
from .proxy import Proxy
from .smtp import SmtpConfig, SmtpConnector
from .vault import Vault
from .webhook import WebhookConfig, WebhookConnector

FILE_NAME = "effects.yaml"
FILE_BYTES_MAX = 2**20  # The size limit for effects.yaml, far more than a hand-written file needs.
CONNECTORS_MAX = 256
NAME = re.compile(r"[a-z][a-z0-9_-]{0,62}\Z")
PROBLEMS_SHOWN_MAX = 10

AnyConfig = Annotated[
    HttpConfig | FileConfig | PlatformConfig | ProcessConfig | SmtpConfig | WebhookConfig,
    Field(discriminator="connector"),
]


class EffectsInvalid(UserError):
    """effects.yaml is invalid. `details["problems"]` lists every problem found."""

    code = "effects.invalid"
    default_hint = "docs/reference/limits.md#fields-of-connectors lists every field"


class EffectsConfig(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    connectors: dict[str, AnyConfig] = Field(default={}, max_length=CONNECTORS_MAX)
    # The gateway's public URL, used as the issuer of `identity` tokens. Receivers fetch the verification key from it.
    issuer: Annotated[str, Field(pattern=r"^https://[^\s?#/]+(/[^\s?#/]+)*$", max_length=500)] | None = None

    @model_validator(mode="after")
    def _can_be_verified(self) -> EffectsConfig:
        identified = [name for name, config in self.connectors.items() if getattr(config, "identity", "")]
        if identified and self.issuer is None:
            raise ValueError(
                f"{identified[0]} has an identity, but `issuer` is missing: set `issuer` to the gateway's public URL"
            )
        return self

    @field_validator("connectors")
    @classmethod
    def _are_named(cls, value: dict[str, Any]) -> dict[str, Any]:
        for name in value:
            if not NAME.match(name):
                raise ValueError("a connector's name must consist of lower case letters, digits, _ and -")
        return value


def parse_yaml(text: bytes) -> EffectsConfig:
    """Parse effects.yaml. Raises `EffectsInvalid`, which names each invalid field but never quotes its value."""
    if len(text) > FILE_BYTES_MAX:
        raise EffectsInvalid(f"{FILE_NAME} has more than {FILE_BYTES_MAX} bytes")
    try:
        plain = yaml.safe_load(text)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f":{mark.line + 1}:{mark.column + 1}" if mark else ""
        raise EffectsInvalid(f"{FILE_NAME}{where}: {error.problem}") from None
    except (yaml.YAMLError, RecursionError, ValueError) as error:
        raise EffectsInvalid(f"{FILE_NAME} is not YAML: {type(error).__name__}") from None
    return parse_config(plain or {})


def parse_config(plain: Any) -> EffectsConfig:
    try:
        return EffectsConfig.model_validate(plain)
    except ValidationError as error:
        problems = [
            f"{'.'.join(map(str, item['loc']))}: {item['msg']}"
            for item in error.errors(include_url=False, include_input=False, include_context=False)
        ]
        raise EffectsInvalid(
            f"{FILE_NAME}: {'; '.join(problems[:PROBLEMS_SHOWN_MAX])}", problems=problems[:100]
        ) from None


def make_connectors(
    config: EffectsConfig,
    vault: Vault,
    resolve: Resolve = resolve,
    identities: Identities | None = None,
    proxy: Proxy | None = None,
) -> dict[str, Connector]:
    """Create the configured connectors, by name. This opens no connection and looks up no secret."""
    identify = None
    if identities is not None and config.issuer is not None:
        identify = partial(identities.token, config.issuer)
    return {
        name: _connector(spec, vault, resolve, identify, proxy) for name, spec in config.connectors.items()
    }


def _connector(
    config: AnyConfig, vault: Vault, resolve: Resolve, identify: Identify | None, proxy: Proxy | None
) -> Connector:
    match config:
        case HttpConfig():
            return HttpConnector(config, vault, resolve, identify, proxy)
        case WebhookConfig():
            return WebhookConnector(config, vault, resolve, proxy)
        case PlatformConfig():
            return PlatformConnector(config, vault, resolve, proxy)
        case FileConfig():
            return FileConnector(config, vault)
        case ProcessConfig():
            return ProcessConnector(config, vault)
        case SmtpConfig():
            return SmtpConnector(config, vault)
