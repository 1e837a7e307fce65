"""Embeddings in the format of OpenAI's `POST /embeddings`: the request, its maximum cost, and the answer. No I/O.

    answer = await ctx.model("search").embed(["a lamp", "a chair"])
    answer["vectors"], answer["usage"]["usd_micro"]

One call is one request, under guarantees L1 to L5 (docs/reference/limits.md). Only the texts are paid for, at the model's input
price.

Google's models produce different vectors for queries and for documents. A request with such a `task`, or with a `title`, goes
to Gemini's own `batchEmbedContents`, in the format that `google.genai` uses.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import msgspec

from ..errors import InvalidPayload
from . import meter
from .chat import as_mapping, stated_cost
from .config import ModelConfig
from .errors import Garbage, ModelFailed, WrongDimensions, endpoint_error, error_in

PATH = "/embeddings"
TEXTS_MAX = 256  # This many vectors fit one message at 3,072 dimensions, OpenAI's and Gemini's maximum.
GEMINI_TEXTS_MAX = 100
GEMINI_VERB = ":batchEmbedContents"
# The maximum number of floats in all vectors together. At 9 bytes each, they fit a message of 8 MiB.
NUMBERS_MAX = TEXTS_MAX * 3_072
# The size limit for all texts of one request. OpenAI's own limit, 300,000 tokens, is reached before this one.
TEXTS_BYTES_MAX = 2 * 2**20
ANSWER_BYTES_MAX = 40 * NUMBERS_MAX  # OpenAI writes each number on an indented line of its own.
# The tokens that an endpoint may add to each text: start and end markers, and an instruction.
TEXT_TOKENS = 32


@dataclass(frozen=True, slots=True)
class EmbedRequest:
    texts: tuple[str, ...]
    dimensions: int | None = None
    task: str = ""
    title: str = ""

    @property
    def needs_gemini(self) -> bool:
        return bool(self.task or self.title)


@dataclass(frozen=True, slots=True)
class Embeddings:
    """Vectors in the order of the texts. `usage` is the endpoint's unchecked report, in the format of chat completions."""

    vectors: list[list[float]]
    usage: Mapping[str, Any]


class _Item(msgspec.Struct):
    embedding: list[float]
    index: int | None = None  # Gemini omits an index of zero.


def has_tasks(provider: str, model: str) -> bool:
    """Return whether a model is one of Google's, which embed a text differently by purpose, such as query or document."""
    return provider in ("gemini", "vertex") or "gemini" in model


def batches(texts: Sequence[str], dimensions: int | None, provider: str) -> Iterator[list[str]]:
    """Divide texts among the fewest requests, in their order."""
    texts_max = GEMINI_TEXTS_MAX if provider == "gemini" else TEXTS_MAX
    texts_max = min(texts_max, NUMBERS_MAX // (dimensions or 1))
    batch, batch_bytes = list[str](), 0
    for text in texts:
        size_bytes = len(text.encode())
        if batch and (len(batch) >= texts_max or batch_bytes + size_bytes > TEXTS_BYTES_MAX):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(text)
        batch_bytes += size_bytes
    yield batch


def checked_request(
    texts: Sequence[str], dimensions: int | None, task: str = "", title: str = ""
) -> EmbedRequest:
    """Validate the arguments and build an `EmbedRequest`.

    Raises `InvalidPayload` if no endpoint would accept the request, or if the resulting vectors would be too large for one AIP
    message.
    """
    in_parts = "embed them in several calls"
    if not 1 <= len(texts) <= TEXTS_MAX:
        raise InvalidPayload(
            f"texts has {len(texts)} items; one call takes 1 to {TEXTS_MAX}", hint=in_parts if texts else ""
        )
    if "" in texts:
        raise InvalidPayload(f"texts[{texts.index('')}] is empty", hint="leave it out: it has no vector")
    if (size_bytes := sum(len(text.encode()) for text in texts)) > TEXTS_BYTES_MAX:
        raise InvalidPayload(
            f"`texts` is too large: {size_bytes} bytes, the limit is {TEXTS_BYTES_MAX}", hint=in_parts
        )
    if dimensions is not None and not 1 <= dimensions <= NUMBERS_MAX // len(texts):
        raise InvalidPayload(
            f"dimensions is {dimensions}; with {len(texts)} texts it must be 1 to {NUMBERS_MAX // len(texts)}"
        )
    return EmbedRequest(tuple(texts), dimensions, task, title)


def path(request: EmbedRequest, config: ModelConfig) -> str:
    """Return the path relative to `base_url`. Gemini's own API is one level above its `/openai`."""
    return f"/../{quote(_gemini_name(config))}{GEMINI_VERB}" if request.needs_gemini else PATH


def _gemini_name(config: ModelConfig) -> str:
    return f"models/{config.model.removeprefix('models/')}"


def body(request: EmbedRequest, config: ModelConfig) -> dict[str, Any]:
    """Return the request body. It omits `encoding_format`, which some endpoints refuse; all of them default to floats."""
    if request.needs_gemini:
        options = {
            "taskType": request.task,
            "title": request.title,
            "outputDimensionality": request.dimensions,
        }
        shared = {"model": _gemini_name(config), **{name: value for name, value in options.items() if value}}
        return {"requests": [{**shared, "content": {"parts": [{"text": text}]}} for text in request.texts]}
    fields: dict[str, Any] = {**config.extra_body, "model": config.model, "input": list(request.texts)}
    return fields if request.dimensions is None else {**fields, "dimensions": request.dimensions}


def bound(request: EmbedRequest, config: ModelConfig) -> meter.Bound:
    """Return upper bounds on the tokens and cost of `request`. Tokenizers normalise a text first, which may lengthen it.

    Raises `InvalidPayload` for a setting that the endpoint does not have.
    """
    if request.needs_gemini and config.provider != "gemini":
        raise InvalidPayload(
            f"the endpoint of {config.model} takes no `task` or `title`",
            hint="leave them out, or embed with a model of the provider `gemini`",
        )
    tokens = sum(
        TEXT_TOKENS + max(len(text.encode()), len(unicodedata.normalize("NFKD", text).encode()))
        for text in (request.title + text for text in request.texts)
    )
    return meter.Bound(tokens, 0, tokens, meter.most_usd_micro(config.prices, tokens, 0))


def read_answer(data: bytes, request: EmbedRequest) -> Embeddings:
    """Parse an endpoint's response body. Raises the errors of `errors.py`."""
    try:
        document = msgspec.json.decode(data)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise _garbage("it is not JSON") from None
    if (error := error_in(document)) is not None:
        raise endpoint_error(error)
    try:
        if request.needs_gemini:
            document = {
                "data": [{"embedding": item["values"]} for item in document["embeddings"]],
                "usage": {
                    "prompt_tokens": (as_mapping(document.get("usageMetadata")) or {}).get("promptTokenCount")
                },
            }
        items = msgspec.convert(document["data"], list[_Item])
    except msgspec.ValidationError, KeyError, TypeError, OverflowError:
        raise _garbage("`data` is not a list of embeddings") from None
    if any(item.index for item in items):
        items.sort(key=lambda item: item.index or 0)
        if [item.index or 0 for item in items] != list(range(len(items))):
            raise _garbage("the `index` of an embedding is missing or repeated")
    usage = document.get("usage")
    # Voyage and Jina report only the total.
    tokens = usage.get("prompt_tokens") or usage.get("total_tokens") if isinstance(usage, dict) else None
    vectors = [item.embedding for item in items]
    check_vectors(vectors, request)
    return Embeddings(
        vectors, {"prompt_tokens": tokens, "completion_tokens": 0, **stated_cost(as_mapping(usage) or {})}
    )


def check_vectors(vectors: Sequence[Sequence[float]], request: EmbedRequest) -> None:
    """Raise `Garbage` unless each text has a vector, all of one length."""
    if len(vectors) != len(request.texts):
        raise _garbage(f"it has {len(vectors)} vectors for {len(request.texts)} texts")
    if len({len(vector) for vector in vectors}) != 1 or not vectors[0]:
        raise _garbage("its vectors are empty or differ in length")


def answer_error(vectors: Sequence[Sequence[float]], request: EmbedRequest) -> ModelFailed | None:
    """Return the error for vectors that were paid for but are unusable, or None. A retry would fail in the same way."""
    length = len(vectors[0])
    if request.dimensions not in (None, length):
        return WrongDimensions(
            f"the endpoint made {length} dimensions instead of {request.dimensions}",
            hint="leave `dimensions` out: this model ignores it",
        )
    if length * len(vectors) > NUMBERS_MAX:
        return WrongDimensions(
            f"{len(vectors)} vectors of {length} dimensions do not fit into a message",
            hint=f"embed at most {NUMBERS_MAX // length} texts in one call",
        )
    return None


def _garbage(why: str) -> Garbage:
    return Garbage(
        f"the endpoint's answer has no embeddings: {why}", hint="does base_url have OpenAI's /embeddings?"
    )
