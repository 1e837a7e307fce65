"""Embedding models: a text as a vector of length 1, so that the product of two vectors tells how alike the texts are.

static              the vectors of word parts in the package wordllama, averaged; 0.03 ms a text, no network
a folder            a transformer (transformer.py); some 10 ms a text
OWNER/NAME          the same from huggingface.co, such as Xenova/all-MiniLM-L6-v2; @REVISION fixes its version
none                no vectors
"""

from __future__ import annotations

import importlib.util
import logging
import re
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from pathlib import Path
from typing import Protocol

import numpy as np
import numpy.typing as npt

from ..errors import Unavailable
from ..storage.settings import Home
from ..storage.settings.file import section
from .settings import MULTILINGUAL, NAME, NONE, OTHER_LANGUAGES, STATIC, MemorySettings
from .terms import WORD_CHARS_MAX, WORDS_MAX, is_foreign
from .transformer import CONFIG_FILE, POOLING_FILE, PROMPTS_FILE, TOKENS_MAX, Transformer, read_tokenizer

_log = logging.getLogger("aip.memory")

Embeddings = npt.NDArray[np.float32]  # A row for each text.

BATCH_TEXTS = 16  # A batch takes the memory of its longest text, times this.
FOREIGN_WEIGHT = 0.2  # Enough to order equal hits, and too little to outweigh a word.

_CHOOSE = f"set memory.embedding to static, or to a model such as {MULTILINGUAL}"


class EmbeddingModel(Protocol):
    dimensions: int
    texts_at_once: int  # So many take some tens of milliseconds.

    def embed(self, texts: Sequence[str]) -> Embeddings: ...


def embedding_model(home: Home) -> EmbeddingModel | None:
    """The model of this platform; None if there is none, and then words and relations find alone."""
    try:
        return load(section(home, NAME, MemorySettings).embedding)
    except Unavailable as error:
        _log.warning("memories find nothing by meaning: %s (%s)", error, error.hint)
        return None


@cache
def load(name: str) -> EmbeddingModel | None:
    """The model of this name, one for all memories of a process. Raises `Unavailable`."""
    if name == NONE:
        return None
    return StaticModel() if name == STATIC else TransformerModel(name)


def question_vector(model: EmbeddingModel, question: str) -> Embeddings:
    """The vector of a question, which some models make in another way than that of a text.

    To an English model all texts of another language look alike. The vector of such a question is shortened, so that words
    decide, and the log says so once.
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
    """The sum of the vectors of a text's tokens."""

    texts_at_once = 500

    def __init__(self) -> None:
        from safetensors.numpy import load_file

        spec = importlib.util.find_spec("wordllama")  # Its own `load` would go to the network.
        if spec is None or not spec.submodule_search_locations:
            raise Unavailable(
                "the package wordllama is not installed", hint="install AIP again, with its dependencies"
            )
        place = Path(spec.submodule_search_locations[0])
        self.tokenizer = read_tokenizer(place / "tokenizers" / "l2_supercat_tokenizer_config.json")
        self._known = lru_cache(WORDS_MAX)(self._encode)
        (vectors,) = load_file(place / "weights" / "l2_supercat_256.safetensors").values()
        # 32 MB, and four times as fast as the file's half precision.
        self._vectors = vectors.astype(np.float32)
        self.dimensions = self._vectors.shape[1]

    def embed(self, texts: Sequence[str]) -> Embeddings:
        found = np.zeros((len(texts), self.dimensions), np.float32)
        for row, text in enumerate(texts):
            if tokens := self.tokens(text):
                found[row] = self._vectors.take(tokens, 0).sum(0)
        return _unit(found)

    def tokens(self, text: str) -> list[int]:
        """The tokens of each word: none has a space within it, and to look up a word is far cheaper than to encode it."""
        tokens: list[int] = []
        for word in text.split(maxsplit=TOKENS_MAX)[:TOKENS_MAX]:
            tokens += self._known(word) if len(word) <= WORD_CHARS_MAX else self._encode(word)
        return tokens[:TOKENS_MAX]

    def _encode(self, word: str) -> tuple[int, ...]:
        return tuple(self.tokenizer.encode(word, add_special_tokens=False).ids)


class TransformerModel:
    """A transformer's last layer, with the pooling and the prefixes that its files of sentence-transformers name.

    E5 names its prefixes in no file, and copies of BGE in ONNX form lack the pooling file, so both are known by their names.
    """

    texts_at_once = 4

    def __init__(self, name: str) -> None:
        self._transformer = model = Transformer(name)
        if len(model.output_shape) != 3:
            raise Unavailable(f"{name} is no embedding model: it gives no vectors of tokens", hint=_CHOOSE)
        self.dimensions, self.english_only = model.output_shape[-1], model.english_only
        origin = Path(str(model.config(CONFIG_FILE).get("_name_or_path", "")))
        family = re.split(r"[\W_]", f"{Path(name).name} {origin.name}".lower())
        self._pooling = _pooling(model.config(POOLING_FILE)) or ("cls" if "bge" in family else "mean")
        if self._pooling not in ("cls", "mean"):
            raise Unavailable(
                f"{name} pools by {self._pooling}; only mean and cls are supported", hint=_CHOOSE
            )
        prompts = model.config(PROMPTS_FILE).get("prompts") or {}
        if not isinstance(prompts, dict) or not all(isinstance(one, str) for one in prompts.values()):
            raise Unavailable(f"the prompts in {PROMPTS_FILE} of {name} are not texts by name", hint=_CHOOSE)
        question, text = ("query: ", "passage: ") if "e5" in family else ("", "")
        self._question_prefix = prompts.get("query") or question
        self._text_prefix = prompts.get("document") or prompts.get("passage") or text

    def embed(self, texts: Sequence[str]) -> Embeddings:
        found = [
            self._batch([self._text_prefix + text for text in texts[start : start + BATCH_TEXTS]])
            for start in range(0, len(texts), BATCH_TEXTS)
        ]
        return np.concatenate(found) if found else np.zeros((0, self.dimensions), np.float32)

    def embed_question(self, question: str) -> Embeddings:
        return self._batch([self._question_prefix + question]).ravel()

    def _batch(self, texts: list[str]) -> Embeddings:
        layer, mask = self._transformer.run(texts)
        if self._pooling == "cls":
            return _unit(layer[:, 0])
        return _unit((layer * mask[:, :, None]).sum(1, dtype=np.float32))


def _pooling(config: Mapping[str, object]) -> str:
    """The modes in a pooling file, such as "mean" for `pooling_mode_mean_tokens`."""
    modes = [key.split("_")[2] for key, on in config.items() if on and key.startswith("pooling_mode_")]
    return str(config.get("pooling_mode") or " and ".join(modes))


def _unit(vectors: Embeddings) -> Embeddings:
    """Vectors of length 1; those of empty texts stay 0, which is like nothing."""
    return np.asarray(vectors / np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), 1e-9), np.float32)
