"""The vendors' keys and addresses in the environment of `aip guard`, and the environment that its program gets instead."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from ... import secret
from ...errors import NotFound, UsageError
from ...models.api_key import ApiKey
from ...models.config import ModelConfig
from ...models.prices import Prices
from ...models.proxy.upstream import KEY_CHARS_MIN, Upstream
from ...providers.names import PROVIDERS
from ...settings import Home
from ..framework.server import LOOPBACK

# The first is that of the vendor's own package. LiteLLM and LangChain read the others.
BASE_URLS = {
    "openai": ("OPENAI_BASE_URL", "OPENAI_API_BASE"),
    "anthropic": ("ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE", "ANTHROPIC_API_URL"),
}
BEARER = "ANTHROPIC_AUTH_TOKEN"
WITHHELD = ("OPENAI_ADMIN_KEY", "OPENAI_WEBSOCKET_BASE_URL")


class Vendors:
    """Raises `UsageError` if there is none."""

    def __init__(self, home: Home, prices: Mapping[str, Prices], output_tokens_max: int | None) -> None:
        self.upstreams: dict[str, Upstream] = {}
        self._keys: dict[str, str] = {}  # By variable.
        for vendor in BASE_URLS:
            usual, url = PROVIDERS[vendor], _base_url(vendor)
            names = (usual.key, BEARER) if vendor == "anthropic" else (usual.key,)
            keys = {name: value for name in names if (value := os.environ.get(name, "").strip())}
            if not keys:
                with suppress(NotFound):
                    keys[usual.key] = secret.resolve(secret.PREFIX + usual.key, home)
            if keys or url:
                self._keys |= keys or {usual.key: ""}
                key = ApiKey.fixed(next(iter(keys.values()), ""))
                self.upstreams[vendor] = Upstream(
                    vendor, url or usual.base_url, key, prices, output_tokens_max
                )
        if not self.upstreams:
            raise UsageError(
                "there is no key of a vendor",
                hint="export OPENAI_API_KEY or ANTHROPIC_API_KEY, or store it with `aip secret set`; "
                "for a server without keys, export OPENAI_BASE_URL",
            )

    def upstream(self, vendor: str) -> Upstream:
        if vendor not in self.upstreams:
            raise UsageError(
                f"there is no key for {vendor}", hint=f"export {PROVIDERS[vendor].key} before `aip guard`"
            )
        return self.upstreams[vendor]

    def environment(self, url: str, key: str) -> dict[str, str]:
        """Our environment, with the proxy's address and key in place of the vendors'."""
        found = {name: value for name, value in os.environ.items() if name not in WITHHELD}
        for real in self._keys.values():
            if len(real) >= KEY_CHARS_MIN:
                found = {name: value.replace(real, key) for name, value in found.items()}
        found |= dict.fromkeys(self._keys, key)
        # Also of a vendor without a key: a program that has its own gets an error, and does not go around the proxy.
        found |= dict.fromkeys(BASE_URLS["openai"], f"{url}/openai/v1")
        found |= dict.fromkeys(BASE_URLS["anthropic"], f"{url}/anthropic")
        direct = found.get("no_proxy") or found.get("NO_PROXY") or ""
        if direct != "*":
            found |= dict.fromkeys(("no_proxy", "NO_PROXY"), f"{direct},{LOOPBACK}".lstrip(","))
        # OpenAI's Agents SDK would send the prompts to OpenAI itself, with a key that is not valid there.
        found.setdefault("OPENAI_AGENTS_DISABLE_TRACING", "1")
        return found


def _base_url(vendor: str) -> str:
    """The address in the environment, as plans write it; "" if there is none."""
    for name in BASE_URLS[vendor]:
        if url := os.environ.get(name):
            try:
                url = ModelConfig(base_url=url, model="any").base_url
            except ValueError:
                raise UsageError(
                    f"{name} is not a base URL",
                    hint="write https://HOST/PATH, without credentials or a query",
                ) from None
            return f"{url}/v1" if vendor == "anthropic" else url
    return ""
