"""Embedding models, which map a text to a unit vector, so that the dot product of two vectors measures the texts' similarity.

model name   model
`static`     averages the token vectors of the package wordllama; 0.03 ms per text, no network
a folder     a transformer in that folder (`transformer.py`); about 10 ms per text
OWNER/NAME   a transformer from huggingface.co, such as Xenova/all-MiniLM-L6-v2; @REVISION pins its version
`none`       no model, and no vectors
"""

from __future__ import annotations

import importlib.util
import logging
import re
import zlib
from collections.abc import Sequence
from functools import cache, lru_cache
from pathlib import Path
from typing import Protocol

import numpy as np
import numpy.typing as npt

from ..errors import Unavailable
from ..storage.settings import Home
from ..storage.settings.file import section
from .pooling import Pooling, unit
from .settings import MULTILINGUAL, NAME, NONE, OTHER_LANGUAGES, STATIC, MemorySettings
from .terms import WORD_CHARS_MAX, WORDS_MAX, is_foreign
from .transformer import CONFIG_FILE, INPUT_FILE, PROMPTS_FILE, TOKENS_MAX, Transformer, read_tokenizer

_log = logging.getLogger("aip.memory")

Embeddings = npt.NDArray[np.float32]  # One row per text.

BATCH_TEXTS = 16  # A batch needs this many times the RAM of its longest text.
# The weight of a non-English query's vector. It is so low that vector similarity breaks ties, but never outweighs a matching
# word.
FOREIGN_WEIGHT = 0.2

_CHOOSE = f"set memory.embedding to static, or to a model such as {MULTILINGUAL}"


class EmbeddingModel(Protocol):
    dimensions: int
    texts_at_once: int  # The number of texts that can be embedded in tens of milliseconds.

    def embed(self, texts: Sequence[str]) -> Embeddings: ...


def embedding_model(home: Home) -> EmbeddingModel | None:
    """Return the platform's embedding model, or None if it is disabled or unavailable. Search then uses words and relations."""
    try:
        return load(section(home, NAME, MemorySettings).embedding)
    except Unavailable as error:
        _log.warning("memories find nothing by meaning: %s (%s)", error, error.hint)
        return None


@cache
def load(name: str) -> EmbeddingModel | None:
    """Load a model by name, sharing it among all memories in the process. Raises `Unavailable`."""
    if name == NONE:
        return None
    return StaticModel() if name == STATIC else TransformerModel(name)


def question_vector(model: EmbeddingModel, question: str) -> Embeddings:
    """Embed a query. Some models embed queries differently from stored texts.

    An English-only model gives similar vectors to all texts in other languages. So the vector of a non-English query is scaled
    down, which lets word matches decide the ranking, and a warning is logged once.
    """
    if isinstance(model, TransformerModel):
        vector, english_only = model.embed_question(question), model.english_only
    else:
        vector, english_only = model.embed([question]).ravel(), isinstance(model, StaticModel)
    if english_only and is_foreign(question):
        _announce_english_only()
        vector *= FOREIGN_WEIGHT
    return vector


@cache
def _announce_english_only() -> None:
    _log.warning(OTHER_LANGUAGES)


class StaticModel:
    """Embeds a text as the normalized sum of its tokens' static vectors."""

    texts_at_once = 500

    def __init__(self) -> None:
        from safetensors.numpy import load_file

        # Read the files directly, since wordllama's `load` uses the network.
        spec = importlib.util.find_spec("wordllama")
        if spec is None or not spec.submodule_search_locations:
            raise Unavailable(
                "the package wordllama is not installed", hint="install AIP again, with its dependencies"
            )
        place = Path(spec.submodule_search_locations[0])
        self.tokenizer = read_tokenizer(place / "tokenizers" / "l2_supercat_tokenizer_config.json")
        self._known = lru_cache(WORDS_MAX)(self._encode)
        (vectors,) = load_file(place / "weights" / "l2_supercat_256.safetensors").values()
        # In float32 the table takes 32 MB, but is four times as fast as the file's float16.
        self._vectors = vectors.astype(np.float32)
        self.dimensions = self._vectors.shape[1]

    def embed(self, texts: Sequence[str]) -> Embeddings:
        sums = np.zeros((len(texts), self.dimensions), np.float32)
        for row, text in enumerate(texts):
            if tokens := self.tokens(text):
                sums[row] = self._vectors.take(tokens, 0).sum(0)
        return unit(sums)

    def tokens(self, text: str) -> list[int]:
        """Tokenize a text word by word. No token spans a space, and a cached word is far cheaper than encoding it again."""
        tokens: list[int] = []
        for word in text.split(maxsplit=TOKENS_MAX)[:TOKENS_MAX]:
            tokens += self._known(word) if len(word) <= WORD_CHARS_MAX else self._encode(word)
        return tokens[:TOKENS_MAX]

    def _encode(self, word: str) -> tuple[int, ...]:
        return tuple(self.tokenizer.encode(word, add_special_tokens=False).ids)


class TransformerModel:
    """Embeds texts with a transformer, and with the prefixes, pooling and layers that its sentence-transformers files declare.

    E5 declares its prefixes in no file, and ONNX copies of BGE lack the pooling file, so both are recognized by name.
    """

    texts_at_once = 4

    def __init__(self, name: str) -> None:
        self._transformer = model = Transformer(name, has_modules=True)
        if len(model.output_shape) != 3 and not model.is_pooled:
            raise Unavailable(
                f"{name} is not an embedding model: it gives no vectors of tokens", hint=_CHOOSE
            )
        origin = Path(str(model.config(CONFIG_FILE).get("_name_or_path", "")))
        family = re.split(r"[\W_]", f"{Path(name).name} {origin.name}".lower())
        settings = model.config(PROMPTS_FILE)
        prompts = settings.get("prompts") or {}
        if not isinstance(prompts, dict) or not all(isinstance(text, str) for text in prompts.values()):
            raise Unavailable(
                f"the prompts in {PROMPTS_FILE} of {name} are not a map of names to strings", hint=_CHOOSE
            )
        default = prompts.get(str(settings.get("default_prompt_name")), "")
        question, text = ("query: ", "passage: ") if "e5" in family else (default, default)
        self._question_prefix = prompts.get("query") or question
        self._text_prefix = next(filter(None, map(prompts.get, ("document", "passage", "corpus"))), text)
        self._is_lower_case = bool(model.config(INPUT_FILE).get("do_lower_case"))
        try:
            has_prefix = bool(self._question_prefix or self._text_prefix)
            self._pooling = Pooling(model, "cls" if "bge" in family else "mean", has_prefix)
            self.dimensions, self.english_only = self._batch(["a"]).shape[1], model.english_only
        except Unavailable:
            raise
        except Exception as error:  # safetensors has no narrower base exception.
            raise Unavailable(f"{name} cannot be run whole: {error}", hint=_CHOOSE) from error
        # Stored vectors are reused only under the same variant. That of a model which only takes the mean is empty.
        steps = [*self._pooling.steps, self._text_prefix, "lower case" * self._is_lower_case]
        self.variant = "" if "".join(steps) == "mean" else f" {zlib.crc32(repr(steps).encode()):x}"

    def embed(self, texts: Sequence[str]) -> Embeddings:
        batches = [
            self._batch([self._text_prefix + text for text in texts[start : start + BATCH_TEXTS]])
            for start in range(0, len(texts), BATCH_TEXTS)
        ]
        return np.concatenate(batches) if batches else np.zeros((0, self.dimensions), np.float32)

    def embed_question(self, question: str) -> Embeddings:
        return self._batch([self._question_prefix + question]).ravel()

    def _batch(self, texts: list[str]) -> Embeddings:
        return self._pooling(
            *self._transformer.run([*map(str.lower, texts)] if self._is_lower_case else texts)
        )
