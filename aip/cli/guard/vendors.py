"""Finds model vendors' keys and base URLs for `aip guard`, and builds the guarded program's environment without them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from ... import secret
from ...base.formats.env_file import SIZE_BYTES_MAX, nearest_files
from ...base.formats.text_file import NotText, decoded
from ...errors import NotFound, UsageError
from ...models.api_key import ApiKey
from ...models.config import ModelConfig
from ...models.prices import Prices
from ...models.profiles.names import PROVIDERS
from ...models.proxy.upstream import Upstream
from ...storage.settings import Home
from ..framework.server import LOOPBACK

# Each vendor's environment variables for its base URL. The vendor's SDK reads the first; LiteLLM and LangChain the others.
BASE_URLS = {
    "openai": ("OPENAI_BASE_URL", "OPENAI_API_BASE"),
    "anthropic": ("ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE", "ANTHROPIC_API_URL"),
}
KEY_CHARS_MIN = 12  # Shorter keys are placeholders such as `ollama`.
BEARER = "ANTHROPIC_AUTH_TOKEN"
# The database's key opens all secrets, and so the vendors' keys too.
WITHHELD = (
    "OPENAI_ADMIN_KEY",
    "OPENAI_WEBSOCKET_BASE_URL",
    "AIP_DATABASE_URL",
    "AIP_DATABASE_KEY",
    "AIP_BACKUP_KEY",
)
# Matches credentials with which a client could call a model without going through the proxy.
UNGOVERNED = re.compile(
    "|".join(spec.key for name, spec in PROVIDERS.items() if spec.key and name not in BASE_URLS)
    + "|(GOOGLE(_GENERATIVE_AI|_VERTEX)?|AZURE(_OPENAI|_AI)?|ANTHROPIC_FOUNDRY|AI_GATEWAY|CODEX|CO|COHERE|PERPLEXITY(AI)?|PPLX"
    "|TOGETHER_?AI|FIREWORKS_AI|MOONSHOT|DASHSCOPE|DEEPINFRA|NVIDIA(_NIM)?|SAMBANOVA|VOYAGE|ZAI|MINIMAX|OLLAMA)_API_KEY"
    "|GOOGLE_APPLICATION_CREDENTIALS|AZURE_OPENAI_AD_TOKEN|AWS_(BEARER_TOKEN_BEDROCK|ACCESS_KEY_ID|PROFILE)|HF_TOKEN|REPLICATE_API_TOKEN"
)
CODEX = (
    "aip guard --name codex --budget usd=2 -- sh -c 'codex -c model_provider=aip -c model_providers.aip.name=aip "
    "-c model_providers.aip.base_url=$OPENAI_BASE_URL -c model_providers.aip.env_key=OPENAI_API_KEY -c web_search=disabled'"
)


class Vendors:
    """The model vendors that the proxy forwards to, with their keys. Raises `UsageError` if no vendor is configured.

    Keys come from the environment, then from `aip secret set`, then from a `.env` file. A key from `aip secret set` goes only
    to the vendor's own host.

    The guarded program may find a real API key by itself, and send it to the proxy. The proxy then governs the call as usual,
    and forwards it with that key.
    """

    def __init__(
        self,
        home: Home,
        prices: Mapping[str, Prices],
        output_tokens_max: int | None,
        command: Sequence[str] = (),
    ) -> None:
        # Indexed by (vendor, API key). The key None stands for the proxy's own key.
        self.upstreams: dict[tuple[str, str | None], Upstream] = {}
        self._keys: dict[str, str] = {}  # The real API keys, by environment variable.
        self._command = command
        self._files = dotenv_files(command)
        for vendor in BASE_URLS:
            usual, url = PROVIDERS[vendor], _base_url(vendor, os.environ)
            keys = _keys(vendor, os.environ)
            if not keys and usual.key_for(url or usual.base_url):
                with suppress(NotFound):
                    keys[usual.key] = secret.resolve(secret.PREFIX + usual.key, home)
            # Maps each API key to its base URL. A base URL from a `.env` file applies only to the API keys from the same file.
            urls = dict.fromkeys(keys.values(), url)
            for path, variables in self._files.items():
                written = _keys(vendor, variables)
                # Ignore an invalid base URL in a `.env` file if an API key was already found elsewhere.
                with suppress(
                    *([UsageError] if keys or any(_keys(v, os.environ) for v in BASE_URLS) else [])
                ):
                    for key in written.values():
                        urls[key] = url or urls.get(key) or _base_url(vendor, variables, f" in {path}")
                    keys = keys or written
            if keys or url:
                self._keys |= keys or {usual.key: ""}
                for key, address in (urls or {"": url}).items():
                    upstream = Upstream(
                        vendor, address or usual.base_url, ApiKey.fixed(key), prices, output_tokens_max
                    )
                    self.upstreams.setdefault((vendor, None), upstream)
                    # Clients may authenticate to the proxy with a vendor's real API key, unless it is short. A short key is
                    # probably a placeholder that other local users could guess.
                    if len(key) >= KEY_CHARS_MIN:
                        self.upstreams[vendor, key] = upstream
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
        """Yield a warning for each known way in which this program could bypass the proxy."""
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
        """Return this process's environment, with the vendors' URLs and keys replaced by the proxy's."""
        env = {name: value for name, value in os.environ.items() if name not in WITHHELD}
        for real in self._keys.values():
            if len(real) >= KEY_CHARS_MIN:
                env = {name: value.replace(real, key) for name, value in env.items()}
        env |= dict.fromkeys(self._keys, key)
        # Redirect vendors without a key too, so that a program with its own key gets an error instead of bypassing the proxy.
        env |= dict.fromkeys(BASE_URLS["openai"], f"{url}/openai/v1")
        env |= dict.fromkeys(BASE_URLS["anthropic"], f"{url}/anthropic")
        direct = env.get("no_proxy") or env.get("NO_PROXY") or ""
        if direct != "*":
            env |= dict.fromkeys(("no_proxy", "NO_PROXY"), f"{direct},{LOOPBACK}".lstrip(","))
        # Otherwise OpenAI's Agents SDK would send traces of the prompts directly to OpenAI, with a key that is not valid there.
        env.setdefault("OPENAI_AGENTS_DISABLE_TRACING", "1")
        return env


def _keys(vendor: str, variables: Mapping[str, str]) -> dict[str, str]:
    names = [PROVIDERS[vendor].key, *([BEARER] if vendor == "anthropic" else [])]
    return {name: value for name in names if (value := variables.get(name, "").strip())}


def _base_url(vendor: str, variables: Mapping[str, str], where: str = "") -> str:
    """Return a vendor's base URL from the variables, normalized as in plans, or "" if none is set."""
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


# Reads the `.env` files that a guarded program may load, only to find API keys and base URLs.


# Only single-word values match. Values with `$` are skipped, because only the program's own loader can expand them.
_LINE = re.compile(r"""(?:export\s+)?(\w+)\s*=\s*(["'`]?)([!#%&(-_a-~]+)\2(?:\s+#.*)?""")


def variables_in(data: bytes) -> dict[str, str]:
    lines = (_LINE.fullmatch(line.strip()) for line in decoded(data).splitlines())
    return {line[1]: line[3] for line in lines if line and not line[3].startswith("#")}


def dotenv_files(command: Sequence[str]) -> dict[str, dict[str, str]]:
    """Map the path of each `.env` file that `command` may load to the file's variables.

    There are two searches: one starts in the folder of the command's script, and one in the current folder. Each search goes up
    through the parent folders until it finds such files.
    """
    script = next((word for word in command[1:] if os.path.isfile(word)), "")
    files = {}
    for start in (os.path.dirname(script), ""):
        with suppress(OSError):  # The program could not read such a file either.
            for path in nearest_files(Path(start).resolve()):
                with path.open("rb") as file:
                    name, data = os.path.relpath(path), file.read(SIZE_BYTES_MAX)
                try:
                    files[name] = variables_in(data)
                except NotText as error:
                    raise UsageError(f"{name}:{error.line}: {error.message}", hint=error.hint) from None
    return files
