"""The vendors' keys and addresses in the environment of `aip guard`, and the environment that its program gets instead."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from ... import secret
from ...errors import NotFound, UsageError
from ...models.api_key import ApiKey
from ...models.config import ModelConfig
from ...models.prices import Prices
from ...models.profiles.names import PROVIDERS
from ...models.proxy.upstream import KEY_CHARS_MIN, Upstream
from ...storage.settings import Home
from ..framework.server import LOOPBACK
from .dotenv import dotenv_files

# The first is that of the vendor's own package. LiteLLM and LangChain read the others.
BASE_URLS = {
    "openai": ("OPENAI_BASE_URL", "OPENAI_API_BASE"),
    "anthropic": ("ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE", "ANTHROPIC_API_URL"),
}
BEARER = "ANTHROPIC_AUTH_TOKEN"
WITHHELD = ("OPENAI_ADMIN_KEY", "OPENAI_WEBSOCKET_BASE_URL")
# Credentials with which clients call models around the proxy.
UNGOVERNED = re.compile(
    "|".join(one.key for name, one in PROVIDERS.items() if one.key and name not in BASE_URLS)
    + "|(GOOGLE(_GENERATIVE_AI|_VERTEX)?|AZURE(_OPENAI|_AI)?|ANTHROPIC_FOUNDRY|AI_GATEWAY|CODEX|CO|COHERE|PERPLEXITY(AI)?|PPLX"
    "|TOGETHER_?AI|FIREWORKS_AI|MOONSHOT|DASHSCOPE|DEEPINFRA|NVIDIA(_NIM)?|SAMBANOVA|VOYAGE|ZAI|MINIMAX|OLLAMA)_API_KEY"
    "|GOOGLE_APPLICATION_CREDENTIALS|AZURE_OPENAI_AD_TOKEN|AWS_(BEARER_TOKEN_BEDROCK|ACCESS_KEY_ID|PROFILE)|HF_TOKEN|REPLICATE_API_TOKEN"
)
CODEX = (
    "aip guard --name codex --budget usd=2 -- sh -c 'codex -c model_provider=aip -c model_providers.aip.name=aip "
    "-c model_providers.aip.base_url=$OPENAI_BASE_URL -c model_providers.aip.env_key=OPENAI_API_KEY -c web_search=disabled'"
)


class Vendors:
    """Keys come from the environment, else from `aip secret set`, else from a `.env` file. Raises `UsageError` if there is none.

    A program that reads one of these keys for itself is governed too, and its calls go on with that key.
    """

    def __init__(
        self,
        home: Home,
        prices: Mapping[str, Prices],
        output_tokens_max: int | None,
        command: Sequence[str] = (),
    ) -> None:
        self.upstreams: dict[
            tuple[str, str | None], Upstream
        ] = {}  # By vendor and key. None is the proxy's own.
        self._keys: dict[str, str] = {}  # By variable.
        self._command = command
        self._files = dotenv_files(command)
        for vendor in BASE_URLS:
            usual, url = PROVIDERS[vendor], _base_url(vendor, os.environ)
            keys = _keys(vendor, os.environ)
            if not keys:
                with suppress(NotFound):
                    keys[usual.key] = secret.resolve(secret.PREFIX + usual.key, home)
            urls = dict.fromkeys(keys.values(), url)  # By key: a file's address gets only that file's keys.
            for path, variables in self._files.items():
                written = _keys(vendor, variables)
                # A file that is not needed must not stop the start.
                with suppress(
                    *([UsageError] if keys or any(_keys(one, os.environ) for one in BASE_URLS) else [])
                ):
                    for key in written.values():
                        urls[key] = url or urls.get(key) or _base_url(vendor, variables, f" in {path}")
                    keys = keys or written
            if keys or url:
                self._keys |= keys or {usual.key: ""}
                for key, address in (urls or {"": url}).items():
                    one = Upstream(
                        vendor, address or usual.base_url, ApiKey.fixed(key), prices, output_tokens_max
                    )
                    self.upstreams.setdefault((vendor, None), one)
                    if len(key) >= KEY_CHARS_MIN:  # Other users of the machine could guess a placeholder.
                        self.upstreams[vendor, key] = one
        if not self.upstreams:
            others = ", ".join(self._ungoverned())
            raise UsageError(
                "there is no key of a vendor" + (f" that is governed, only {others}" if others else ""),
                hint="export OPENAI_API_KEY or ANTHROPIC_API_KEY, or store it with `aip secret set`; "
                "for another server with OpenAI's API, export OPENAI_BASE_URL",
            )

    def upstream(self, vendor: str, key: str | None = None) -> Upstream:
        if (vendor, key) not in self.upstreams:
            raise UsageError(
                f"the program has sent another vendor's key to {vendor}"
                if key
                else f"there is no key for {vendor}",
                hint=f"export {PROVIDERS[vendor].key} before `aip guard`",
            )
        return self.upstreams[vendor, key]

    def warnings(self) -> Iterator[str]:
        """The known ways of this program around the proxy."""
        if names := ", ".join(self._ungoverned()):
            yield f"the program holds {names}: calls with these are not governed. Remove those that it does not need"
        for path, variables in self._files.items():
            if names := ", ".join(
                name for group in BASE_URLS.values() for name in group if name in variables
            ):
                yield (
                    f"{path} sets {names}: if the program lets that file override its environment, "
                    "its calls are not governed. Export the address instead"
                )
        words = " ".join(self._command)
        if re.search(r"(^|[\s/])codex(\.js|@\S+)?(\s|$)", words) and "OPENAI_BASE_URL" not in words:
            yield f"Codex ignores OPENAI_BASE_URL, so its calls are not governed. Give it the address: {CODEX}"

    def _ungoverned(self) -> Iterator[str]:
        for path, variables in {"": self.environment("", ""), **self._files}.items():
            names = sorted(name for name, value in variables.items() if value and UNGOVERNED.fullmatch(name))
            yield from (f"{name} (in {path})" if path else name for name in names)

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


def _keys(vendor: str, variables: Mapping[str, str]) -> dict[str, str]:
    names = [PROVIDERS[vendor].key, *([BEARER] if vendor == "anthropic" else [])]
    return {name: value for name in names if (value := variables.get(name, "").strip())}


def _base_url(vendor: str, variables: Mapping[str, str], where: str = "") -> str:
    """The address among the variables, as plans write it; "" if there is none."""
    for name in BASE_URLS[vendor]:
        if url := variables.get(name):
            try:
                url = ModelConfig(base_url=url, model="any").base_url
            except ValueError:
                raise UsageError(
                    f"{name}{where} is not a base URL",
                    hint="write https://HOST/PATH, without credentials or a query",
                ) from None
            # Anthropic's own clients add `/v1/messages`, and Vercel's only `/messages`.
            return re.sub(r"/v1(/messages)?$", "", url) + "/v1" if vendor == "anthropic" else url
    return ""
