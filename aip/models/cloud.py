"""Access to models at Azure, Vertex and Bedrock: API keys from the machine's credentials, and each cloud's request format.

With `api_key: cloud:NAME`, the key comes from the vendor's SDK, which finds the credentials in its usual places. AIP's pip
extra `NAME` installs that SDK.

**Where a key may be sent.** A plan chooses `base_url`, and a cloud key gives access to more than the model: Google's key allows
everything that the machine's account may do. So the key is sent only over HTTPS to the vendor's own model hosts, or to the
origins in the platform's environment variable `AIP_CLOUD_ORIGINS`. Hosts where the vendor's customers can read requests (API
Management, S3, API Gateway, Cloud Run) do not count as the vendor's own.

**Errors and logs** of the SDKs may quote credentials: botocore logs what it signs, and google-auth quotes the login service's
reply. So their loggers are silenced, and only the class and code of an error are shown.

Sources of hosts, paths and headers: `openai/lib/azure.py`, `openai/providers` and `anthropic/_cloud_clients`.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, timedelta
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

from ..base.system.extras import install_command
from ..errors import Denied, NotFound
from .api_key import PAUSE_S, ApiKey, Token
from .config import CLOUD_PREFIX, ModelConfig
from .errors import ModelFailed, Rejected, Unreachable
from .profiles.names import PROVIDERS, how_to_name_key

ORIGINS_VARIABLE = "AIP_CLOUD_ORIGINS"
AZURE_SCOPE = "https://cognitiveservices.azure.com/.default"
GOOGLE_SCOPE = "https://www.googleapis.com/auth/cloud-platform"
# Vertex needs this API version instead of `messages.VERSION` (docs.anthropic.com, "Claude on Vertex AI").
VERTEX_VERSION = "vertex-2023-10-16"
# A Bedrock key expires with the credentials that signed it, and botocore renews those 15 minutes before they expire.
BEDROCK_KEY_S = 900
CAUSES_MAX = 16  # The maximum length of the chain of an error's causes to follow, since it may form a cycle.
# The codes of Entra, OAuth (RFC 6749, 5.2) and AWS for credentials that were refused.
_CODES = re.compile(
    r"\b(AADSTS\d{4,9}|invalid_(?:client|grant|request|scope)|unauthorized_client|access_denied"
    r"|AccessDenied|ExpiredToken|InvalidClientTokenId|InvalidIdentityToken)\b"
)
_OUTAGE = re.compile(r"Connection|Timeout|TransportError|ServiceRe(quest|sponse)Error")


def _azure_token(host: str) -> Token:
    from azure.identity import DefaultAzureCredential

    # Create a new credential each time, because its cache would return the token that was just refused.
    with DefaultAzureCredential() as credential:
        token = credential.get_token(AZURE_SCOPE)
    return Token(token.token, token.expires_on)


def _vertex_token(host: str) -> Token:
    import google.auth
    import google.auth.transport.requests
    import requests

    with requests.Session() as session:
        request = google.auth.transport.requests.Request(session)
        credentials: Any = google.auth.default(scopes=[GOOGLE_SCOPE], request=request)[0]
        credentials.refresh(request)
    if credentials.expiry is None:
        return Token(credentials.token)
    return Token(credentials.token, credentials.expiry.replace(tzinfo=UTC).timestamp())


def _bedrock_token(host: str) -> Token:
    from aws_bedrock_token_generator import provide_token  # type: ignore[import-untyped]

    match = CLOUDS["bedrock"].hosts.fullmatch(host)
    region = match["region"] if match else os.environ.get("AWS_REGION")
    if not region:
        raise Rejected(
            f"the host {host} does not name a region of Bedrock",
            hint="export AWS_REGION and restart the platform",
        )
    expires_at_s = time.time() + BEDROCK_KEY_S
    return Token(provide_token(region, expiry=timedelta(seconds=BEDROCK_KEY_S)), expires_at_s)


@dataclass(frozen=True, slots=True)
class Cloud:
    """A cloud vendor's hosts, SDK and login hint. The function `token` fetches an API key, given the model's host name."""

    hosts: re.Pattern[str]
    example: str
    modules: tuple[str, ...]
    loggers: tuple[str, ...]
    token: Callable[[str], Token]
    login: str


CLOUDS = {
    "azure": Cloud(
        re.compile(
            r"[a-z0-9-]+\.((openai|cognitiveservices|services\.ai)\.azure|api\.cognitive\.microsoft)\.com"
        ),
        "https://RESOURCE.openai.azure.com/openai/v1",
        ("azure.identity",),
        ("azure.identity", "azure.core", "msal"),
        _azure_token,
        "run `az login`, give the machine a managed identity, or start the platform with AZURE_TENANT_ID, "
        "AZURE_CLIENT_ID and AZURE_CLIENT_SECRET",
    ),
    "vertex": Cloud(
        re.compile(r"(([a-z]+-[a-z]+\d+-)?aiplatform|aiplatform\.[a-z]+\.rep)\.googleapis\.com"),
        "https://aiplatform.googleapis.com/v1/projects/PROJECT/locations/global/endpoints/openapi",
        ("google.auth", "requests"),
        ("google.auth", "google.oauth2"),
        _vertex_token,
        "run `gcloud auth application-default login`, give the machine a service account, or start the platform "
        "with GOOGLE_APPLICATION_CREDENTIALS",
    ),
    "bedrock": Cloud(
        # The region pattern must not match `s3-…`: `bedrock-runtime.s3-us-west-2.amazonaws.com` is an S3 bucket, not Bedrock.
        re.compile(
            r"bedrock-(mantle|runtime|runtime-fips)\.(?P<region>[a-z]{2}(-[a-z]+)+-\d+)\.(api\.aws|amazonaws\.com)"
        ),
        "https://bedrock-mantle.REGION.api.aws/openai/v1",
        ("aws_bedrock_token_generator",),
        ("botocore",),
        _bedrock_token,
        "run `aws sso login`, give the machine a role, or start the platform with AWS_PROFILE, or with "
        "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    ),
}


# Keys -------------------------------------------------------------------------------------------------------------------


def key_of(config: ModelConfig) -> ApiKey:
    """Return the key that `api_key` refers to. A secret is read now, which blocks; a cloud key is fetched on first use."""
    if not config.api_key:
        return ApiKey.fixed("")
    if not config.api_key.startswith(CLOUD_PREFIX):
        return ApiKey.of_secret(config.api_key)
    name = config.api_key.removeprefix(CLOUD_PREFIX)
    check_usable(name, config.base_url)
    for logger in CLOUDS[name].loggers:
        logging.getLogger(logger).setLevel(logging.CRITICAL)
    return ApiKey(_Login(name, _host(config.base_url)).token, pause_s=PAUSE_S)


def check_usable(name: str, base_url: str) -> None:
    """Raise if this process may not send the cloud's key to `base_url`, or if the cloud's SDK is not installed."""
    check_destination(name, base_url, os.environ.get(ORIGINS_VARIABLE, ""))
    if not all(map(_is_installed, CLOUDS[name].modules)):
        raise NotFound(
            f"{CLOUD_PREFIX}{name} needs the extra {name}, an optional dependency which is not installed",
            hint=install_command(name),
        )


def check_destination(name: str, base_url: str, origins: str) -> None:
    """Raise `Denied` unless this cloud's key may be sent to `base_url`. `origins` lists extra origins, separated by commas."""
    parts = urlsplit(base_url.lower())
    if parts.scheme == "https" and CLOUDS[name].hosts.fullmatch(parts.netloc.removesuffix(":443")):
        return
    origin = f"{parts.scheme}://{parts.netloc}"
    if origin not in (entry.strip().rstrip("/") for entry in origins.lower().split(",")):
        raise Denied(
            f"the machine's credentials for {name} are not sent to {origin}, which is not a host of that cloud",
            hint=f"write a base_url such as {CLOUDS[name].example}; for a proxy of your own, start the platform "
            f"with {ORIGINS_VARIABLE}={origin}",
        )


def refusal_hint(config: ModelConfig) -> str:
    """Return the hint to show when an endpoint refuses a cloud key or a request without a key, or "" for other keys."""
    if not config.api_key and config.provider in PROVIDERS and PROVIDERS[config.provider].key:
        return how_to_name_key(config.provider)
    if not config.api_key.startswith(CLOUD_PREFIX):
        return ""
    name = config.api_key.removeprefix(CLOUD_PREFIX)
    return f"allow this machine's account at {name} to call {config.model}, or log in with another"


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # The parent package is missing.
        return False


@dataclass(slots=True)
class _Login:
    """Fetches the tokens for one model, and converts the SDK's errors to AIP errors."""

    name: str
    host: str
    has_worked: bool = False

    def token(self) -> Token:
        try:
            token = CLOUDS[self.name].token(self.host)
        except ModelFailed:
            raise
        except Exception as error:  # noqa: BLE001 - the packages share no base class
            failed = self._failure(error)
        else:
            self.has_worked = True
            return token
        raise failed  # Raise outside `except`, so that the SDK's error is not attached as context.

    def _failure(self, error: Exception) -> ModelFailed:
        kind, login = type(error).__name__, CLOUDS[self.name].login
        if code := _CODES.search(str(error)):
            return Rejected(f"{self.name} refuses this machine's credentials: {code[0]}", hint=login)
        # Azure's SDK raises the same error for an outage and for missing credentials. After an earlier login, assume an outage.
        if self.has_worked or any(map(_is_outage, _causes(error))):
            return Unreachable(
                f"the login service of {self.name} gave no key ({kind})", hint=f"if it is up, {login}"
            )
        return Rejected(f"this machine has no usable credentials for {self.name} ({kind})", hint=login)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(CAUSES_MAX):
        if error is None:
            return
        yield error
        error = error.__cause__ or error.__context__


def _is_outage(error: BaseException) -> bool:
    return bool(_OUTAGE.search(type(error).__name__)) or getattr(error, "retryable", False) is True


# Requests ---------------------------------------------------------------------------------------------------------------


def key_headers(config: ModelConfig, key: str) -> dict[str, str]:
    """Return the header that carries the API key for this endpoint."""
    if not key:
        return {}
    if not (config.api_key.startswith(CLOUD_PREFIX) or _is_at("vertex", config) or _is_at("bedrock", config)):
        if config.api == "messages":
            return {"x-api-key": key}
        if config.api_version:
            return {"api-key": key}
    return {"authorization": f"Bearer {key}"}


def routed(config: ModelConfig, path: str, body: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """Adapt a request to this endpoint. Return the path below `base_url`, with its query, and the body."""
    if path == "/messages" and _is_at("vertex", config):
        verb = "streamRawPredict" if body.get("stream") else "rawPredict"
        path = f"/publishers/anthropic/models/{quote(config.model, safe='@')}:{verb}"
        body = {"anthropic_version": VERTEX_VERSION} | {k: v for k, v in body.items() if k != "model"}
    if config.api_version:
        path += f"?{urlencode({'api-version': config.api_version})}"
    return path, body


def _is_at(name: str, config: ModelConfig) -> bool:
    return config.api_key == CLOUD_PREFIX + name or bool(CLOUDS[name].hosts.fullmatch(_host(config.base_url)))


def _host(url: str) -> str:
    return urlsplit(url).hostname or ""
