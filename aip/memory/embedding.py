"""Embedding models: a text as a vector of length 1, so that the product of two vectors tells how alike the texts are.

    static              the vectors of word parts in the package wordllama, averaged; 0.03 ms a text, no network
    a folder            a transformer in ONNX form: model.onnx or onnx/model_quantized.onnx, and tokenizer.json
    OWNER/NAME          the same from huggingface.co, such as Xenova/all-MiniLM-L6-v2; loaded once, then read from its cache
    none                no vectors

Transformers need onnxruntime (the extra `embed`) and some 10 ms a text.
"""

from __future__ import annotations

import importlib.util
import logging
from collections.abc import Sequence
from functools import cache, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import numpy.typing as npt

from ..errors import Unavailable
from ..settings import Home
from ..settings.file import section
from .settings import NAME, NONE, STATIC, MemorySettings
from .terms import WORD_CHARS_MAX, WORDS_MAX

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_log = logging.getLogger("aip.memory")

Embeddings = npt.NDArray[np.float32]  # A row for each text.

TOKENS_MAX = 256  # MiniLM was trained on as many; the static vectors average away the sense of longer texts.
BATCH_TEXTS = 16  # A batch takes the memory of its longest text, times this.
MODEL_FILES = ("onnx/model_quantized.onnx", "onnx/model.onnx", "model.onnx")
TOKENIZER_FILE = "tokenizer.json"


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
    return StaticModel() if name == STATIC else OnnxModel(*_files(name))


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
        self.tokenizer = _tokenizer(place / "tokenizers" / "l2_supercat_tokenizer_config.json")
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


class OnnxModel:
    """A transformer: the mean of its last layer over the tokens of a text."""

    texts_at_once = 4

    def __init__(self, model: Path, tokenizer: Path) -> None:
        try:
            import onnxruntime
        except ImportError:
            raise Unavailable(
                "embedding models in ONNX form need onnxruntime",
                hint="pip install 'agent-infrastructure-platform[embed]', or set memory.embedding to static",
            ) from None
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # More would only compete with the agents of this machine.
        self._session = onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
        self._inputs = {one.name for one in self._session.get_inputs()}
        self._tokenizer = _tokenizer(tokenizer)
        self._tokenizer.enable_padding()
        self.dimensions = self._session.get_outputs()[0].shape[-1]

    def embed(self, texts: Sequence[str]) -> Embeddings:
        found = [
            self._batch(list(texts[start : start + BATCH_TEXTS]))
            for start in range(0, len(texts), BATCH_TEXTS)
        ]
        return np.concatenate(found) if found else np.zeros((0, self.dimensions), np.float32)

    def _batch(self, texts: list[str]) -> Embeddings:
        encoded = self._tokenizer.encode_batch(texts)
        mask = np.array([one.attention_mask for one in encoded], np.int64)
        known = {
            "input_ids": np.array([one.ids for one in encoded], np.int64),
            "attention_mask": mask,
            "token_type_ids": np.zeros_like(mask),
        }
        layer: Any = self._session.run(None, {name: known[name] for name in self._inputs})[0]
        return _unit((layer * mask[:, :, None]).sum(1, dtype=np.float32))


def _unit(vectors: Embeddings) -> Embeddings:
    """Vectors of length 1; those of empty texts stay 0, which is like nothing."""
    return np.asarray(vectors / np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), 1e-9), np.float32)


def _tokenizer(file: Path) -> Tokenizer:
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(str(file))
    tokenizer.no_padding()
    tokenizer.enable_truncation(TOKENS_MAX)
    return tokenizer


def _files(name: str) -> tuple[Path, Path]:
    """The model and its tokenizer, from a folder or from huggingface.co."""
    folder = Path(name).expanduser()
    if folder.is_dir():
        found = next((folder / file for file in MODEL_FILES if (folder / file).is_file()), None)
        if found is None or not (folder / TOKENIZER_FILE).is_file():
            raise Unavailable(
                f"{folder} has no embedding model in ONNX form",
                hint=f"it needs {TOKENIZER_FILE} and {MODEL_FILES[-1]}",
            )
        return found, folder / TOKENIZER_FILE
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import HfHubHTTPError, HFValidationError, LocalEntryNotFoundError

    def file(path: str) -> Path:
        try:
            return Path(hf_hub_download(name, path, local_files_only=True))
        except LocalEntryNotFoundError:
            return Path(hf_hub_download(name, path))

    try:
        return file(MODEL_FILES[0]), file(TOKENIZER_FILE)
    except (HfHubHTTPError, HFValidationError, LocalEntryNotFoundError, OSError) as error:
        raise Unavailable(
            f"the embedding model {name!r} is neither a folder nor to be had from huggingface.co: {error}",
            hint="set memory.embedding to static, to a folder or to a name such as Xenova/all-MiniLM-L6-v2",
        ) from None
