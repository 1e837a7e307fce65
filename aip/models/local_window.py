"""The context window of a local server, and the prompts that a server cuts without saying so.

    server                     a prompt that is too long                AIP takes the window from
    Ollama                     is cut, and answered with status 200     `/api/ps`, or else assumes `OLLAMA_TOKENS`
    llama.cpp, vLLM            is refused                               `/v1/models`, once a request has files

Ollama drops the oldest messages first, and then the beginning of the rest, with the instructions (`server/prompt.go` and
`runner/llamarunner/runner.go` in its source). Four things guard against that:

1. The window sizes attachments and earlier turns, whose cuts are marked (`attachments.py`, `input/window.py`).
2. A prompt that certainly exceeds Ollama's window is refused before it is sent, as another server would refuse it.
3. An answer from any server gets a notice if its usage shows a cut: the prompt filled the window, or the server counted fewer
   tokens than the prompt has at least.
4. Otherwise Ollama is asked whether it drops the oldest message. Its OpenAI endpoints ignore `truncate: false`, so they cannot
   be told to refuse such a prompt.

Ollama is known by its provider, by its port, or by the fingerprint of its first answer. Budget reservations never rely on a
window from here.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

from . import meter
from .chat import Answer, Request, are_counts, as_mapping, request_body, text_of
from .config import TOKENS_MAX, ModelConfig
from .embeddings import TEXT_TOKENS
from .errors import PromptTooLong
from .profiles.names import PROVIDERS, is_relayed

OLLAMA_TOKENS = 4_096  # Ollama's window below 24 GiB of video memory (docs.ollama.com, "Context length").
OLLAMA_FINGERPRINT = "fp_ollama"  # The `system_fingerprint` of its answers (`openai/openai.go`).
RENDER_ONLY = "_debug_render_only"  # With this field, Ollama returns the prompt that is left after its cuts.
KEPT_S = 5.0  # How long a window is kept. A server may be restarted with another one.
LOOKUP_S = 5.0  # The time limit for reading a server's list of models.
# At other servers than Ollama, a lower count of prompt tokens is taken for a placeholder, since no window is that small.
COUNTED_TOKENS_MIN = 1_024
# Tokenizers split a text into words, short numbers and runs of punctuation before they merge. So each match is about one token
# at least. Punctuation before a word is left out, because it may join that word.
_MARKS = r"!-&(-/:-@\[-`{-~"
_PIECE = re.compile(rf"[0-9]{{1,4}}|[^\s0-9{_MARKS}]{{1,16}}|(?<![{_MARKS}])[{_MARKS}]++(?![^\s0-9])")

# Fetches a URL within a time limit, with POST if there is a body. The result is a JSON object, or {} if there is none.
Fetch = Callable[[str, float, Mapping[str, Any] | None], Awaitable[Mapping[str, Any]]]


def tokens_min(request: Request) -> int:
    """Return a number of tokens that the texts of a prompt have at least, with a tenth as the margin."""
    # Chat templates remove the thinking from earlier answers.
    texts = (text_of(message.get("content")).rpartition("</think>")[2] for message in request.messages)
    return sum(len(_PIECE.findall(text)) for text in texts) * 9 // 10


class LocalWindow:
    """One model's window. `tokens` is the size that its server last stated, or None."""

    def __init__(self, config: ModelConfig, fetch: Fetch) -> None:
        self.tokens: int | None = None
        self._config, self._fetch = config, fetch
        self._read_at_s, self._lock = -math.inf, asyncio.Lock()
        url = urlsplit(config.base_url)
        self._is_plain = not config.provider and url.scheme == "http"
        is_at_its_port = self._is_plain and url.netloc.endswith(
            f":{urlsplit(PROVIDERS['ollama'].base_url).port}"
        )
        is_hosted = is_relayed(config.model) or url.hostname == "ollama.com"
        self.is_ollama = (config.provider == "ollama" or is_at_its_port) and not is_hosted
        self._may_be_ollama = not (config.provider or is_hosted or self.is_ollama)
        self._root = config.base_url.removesuffix("/v1")

    @property
    def _cure(self) -> str:
        return (
            "restart Ollama with a larger OLLAMA_CONTEXT_LENGTH"
            if self.is_ollama
            else "give the server a larger window"
        )

    async def config(self, *, has_files: bool) -> ModelConfig:
        """Return the model's settings with the window that is in force: the smaller of the plan's and the server's."""
        config = self._config
        if self.is_ollama or (has_files and self._is_plain and config.context_tokens is None):
            async with self._lock:
                if time.monotonic() - self._read_at_s > KEPT_S:
                    self.tokens = await (self._of_ollama() if self.is_ollama else self._listed())
                    self._read_at_s = time.monotonic()
        assumed = OLLAMA_TOKENS if self.is_ollama else None
        tokens = min(filter(None, (self.tokens, config.context_tokens)), default=assumed)
        return (
            config
            if tokens == config.context_tokens
            else config.model_copy(update={"context_tokens": tokens})
        )

    async def _of_ollama(self) -> int | None:
        root, name = self._root, self._config.model
        running = await self._fetch(f"{root}/api/ps", LOOKUP_S, None)
        if "models" in running and not _entry(running["models"], "name", name):
            # Only a loaded model has a window. A request without a prompt loads it, as the first chat would.
            await self._fetch(f"{root}/api/generate", self._config.timeout_s, {"model": name})
            running = await self._fetch(f"{root}/api/ps", LOOKUP_S, None)
        return _size(_entry(running.get("models"), "name", name).get("context_length"))

    async def _listed(self) -> int | None:
        listed = (await self._fetch(f"{self._config.base_url}/models", LOOKUP_S, None)).get("data")
        # llama.cpp serves its only model under any name.
        only = as_mapping(listed[0]) if isinstance(listed, list) and len(listed) == 1 else None
        entry = only or _entry(listed, "id", self._config.model)
        return _size(entry.get("max_model_len") or (as_mapping(entry.get("meta")) or {}).get("n_ctx"))

    def check(self, request: Request) -> None:
        """Raise `PromptTooLong` if Ollama would certainly cut this prompt."""
        if self.is_ollama and self.tokens and (least := tokens_min(request)) >= self.tokens:
            raise PromptTooLong(
                f"the prompt has at least {least:,} tokens, "
                f"and Ollama gives {self._config.model} a context window of {self.tokens:,}",
                hint=f"{self._cure}, or send less",
            )

    async def notice(self, request: Request, answer: Answer) -> str:
        """Return a sentence for the user if the server has cut the prompt of this answer, or else ""."""
        read, written = ((answer.usage or {}).get(name) for name in ("prompt_tokens", "completion_tokens"))
        if answer.fingerprint == OLLAMA_FINGERPRINT and self._may_be_ollama:
            # A gateway may pass the fingerprint on. Only Ollama itself also states a window.
            if tokens := await self._of_ollama():
                self.is_ollama, self.tokens = True, tokens
            self._may_be_ollama = False
        if not (read and written is not None and are_counts(read, written)):
            return ""
        window = self.tokens or self._config.context_tokens or OLLAMA_TOKENS
        may_be_cut = read >= COUNTED_TOKENS_MIN or (self.is_ollama and meter.prompt_bytes(request) > window)
        if self.is_ollama and (read == window or (self.tokens and read + written > window)):
            fault = f"the prompt and the answer overflowed the context window of {window:,} tokens"
        elif may_be_cut and read < (least := tokens_min(request)):
            fault = f"only {read:,} of the prompt's {least:,} or more tokens reached the context window"
        elif self.is_ollama and self.tokens and await self._drops_oldest(request, window):
            fault = f"the oldest messages did not fit into the context window of {window:,} tokens"
        else:
            return ""
        return f"The server of {self._config.model} has dropped a part of the prompt: {fault}. To prevent this, {self._cure}."

    async def _drops_oldest(self, request: Request, window: int) -> bool:
        """Return whether Ollama renders the same prompt with and without the oldest message. The model does not run for this."""
        talk = [at for at, message in enumerate(request.messages) if message["role"] != "system"]
        if len(talk) < 2 or self._config.api != "chat" or meter.prompt_tokens_max(request) <= window:
            return False

        async def rendered(messages: tuple[Mapping[str, Any], ...]) -> Any:
            body = request_body(replace(request, messages=messages), self._config, 1) | {RENDER_ONLY: True}
            document = await self._fetch(f"{self._config.base_url}/chat/completions", LOOKUP_S, body)
            return (as_mapping(document.get("_debug_info")) or {}).get("rendered_template")

        whole = await rendered(request.messages)
        return bool(whole) and whole == await rendered(
            request.messages[: talk[0]] + request.messages[talk[0] + 1 :]
        )

    async def embedding_notice(self, texts: Sequence[str], usage: Mapping[str, Any]) -> str:
        """Return a sentence for the user if Ollama has cut the longest of these texts, or else "".

        Its `/v1/embeddings` always cuts. Its own `/api/embed` can refuse instead, so it gets that one text again.
        """
        if not self.is_ollama or not are_counts(read := usage["prompt_tokens"]):
            return ""
        await self.config(has_files=False)
        longest = max(texts, key=lambda text: len(text.encode()))
        if not self.tokens or min(read, len(longest.encode())) + TEXT_TOKENS < self.tokens:
            return ""
        body = {"model": self._config.model, "input": longest, "truncate": False}
        refusal = await self._fetch(f"{self._root}/api/embed", self._config.timeout_s, body)
        if "context length" not in str(refusal.get("error")):
            return ""
        return (
            f"Ollama has embedded only the beginning of texts[{texts.index(longest)}], and perhaps of others: "
            f"{self._config.model} reads {self.tokens:,} tokens. To prevent this, divide the texts."
        )


def _entry(listed: Any, key: str, name: str) -> Mapping[str, Any]:
    """Return the entry for a model in a server's list, or {}. Ollama ignores case, and adds the tag `latest`."""
    entries = filter(None, map(as_mapping, listed if isinstance(listed, list) else ()))
    names = (name.lower(), f"{name.lower()}:latest")
    return next((entry for entry in entries if str(entry.get(key)).lower() in names), {})


def _size(tokens: Any) -> int | None:
    return tokens if type(tokens) is int and 0 < tokens <= TOKENS_MAX else None
