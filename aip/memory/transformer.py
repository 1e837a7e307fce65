"""A transformer with its tokenizer, from a folder or from huggingface.co (`OWNER/NAME` or `OWNER/NAME@REVISION`).

ONNX weights are preferred, since onnxruntime (the `embed` extra) runs any architecture. A BERT also runs from its safetensors,
without the extra. A model's own code is never run. A model from the hub is downloaded once; later loads use no network.
"""

from __future__ import annotations

import importlib.util
import json
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ..errors import Unavailable
from .bert import Bert, Floats, Tokens

if TYPE_CHECKING:
    from tokenizers import Tokenizer

TOKENS_MAX = 256  # Texts are cut to MiniLM's training length. Averaging more tokens blurs the meaning.
# A larger vocabulary indicates a multilingual model. BERT has 30,522 tokens, RoBERTa 50,265, and multilingual models over
# 100,000.
ONE_LANGUAGE_TOKENS_MAX = 55_000
ONNX_FILES = ("onnx/model_quantized.onnx", "onnx/model.onnx", "model.onnx")
SAFETENSORS_FILE, TOKENIZER_FILE, CONFIG_FILE = "model.safetensors", "tokenizer.json", "config.json"
POOLING_FILE, PROMPTS_FILE = "1_Pooling/config.json", "config_sentence_transformers.json"

_NEEDS = (
    f"it needs {TOKENIZER_FILE}, and either a BERT's {SAFETENSORS_FILE} with {CONFIG_FILE}, or {ONNX_FILES[-1]} with"
    " onnxruntime: pip install 'agent-infrastructure-platform[embed]'"
)


class Transformer:
    """A transformer model, loaded from a folder or from huggingface.co by name. Raises `Unavailable` if it cannot be loaded."""

    def __init__(self, name: str, tokens_max: int = TOKENS_MAX) -> None:
        try:
            folder = Path(name).expanduser()
            self._folder = folder if folder.is_dir() else _download(name)
            weights = _weights(lambda file: (self._folder / file).is_file())
            if weights is None:
                raise Unavailable(f"{name} has no model that this installation can run", hint=_NEEDS)
            file, config = self._folder / weights, self.config(CONFIG_FILE)
            self._forward = Bert(file, config) if weights == SAFETENSORS_FILE else _onnx(file)
            tokens_max = min(tokens_max, config.get("max_position_embeddings", tokens_max))
            self.tokenizer = read_tokenizer(self._folder / TOKENIZER_FILE, tokens_max)
            self.tokenizer.enable_padding()
            self.output_shape = self.run(["a"])[0].shape
        except Unavailable:
            raise
        except Exception as error:  # tokenizers and onnxruntime have no narrower base exception.
            raise Unavailable(f"the model {name} cannot be loaded: {error}", hint=_NEEDS) from error

    @cached_property
    def english_only(self) -> bool:
        """Whether the model seems English-only: its vocabulary is small, yet has uncommon English words as single tokens."""
        words = ["yesterday", "neighborhood", "thoroughly"]
        tokens = self.tokenizer.encode(f" {' '.join(words)}", add_special_tokens=False)
        return len(tokens) == len(words) and self.tokenizer.get_vocab_size() <= ONE_LANGUAGE_TOKENS_MAX

    def config(self, file: str) -> Mapping[str, Any]:
        """Read one of the model's JSON files, or return {} if it does not exist."""
        path = self._folder / file
        try:
            return dict(json.loads(path.read_bytes())) if path.is_file() else {}
        except (OSError, TypeError, ValueError) as error:
            raise Unavailable(
                f"{path} is not a JSON object: {error}", hint="download the model again"
            ) from None

    def run(self, texts: Sequence[str] | Sequence[tuple[str, str]]) -> tuple[Floats, Tokens]:
        """Run the model on one batch. Returns the output and the attention mask, which is 0 for padding.

        An encoder gives a vector for each token. A cross-encoder takes pairs, and gives a row of logits for each.
        """
        encoded = self.tokenizer.encode_batch(list(texts))
        ids, mask, types = (
            np.array([getattr(item, field) for item in encoded], np.int64)
            for field in ("ids", "attention_mask", "type_ids")
        )
        return self._forward(ids, mask, types), mask


def read_tokenizer(file: Path, tokens_max: int = TOKENS_MAX) -> Tokenizer:
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(str(file))
    tokenizer.no_padding()
    tokenizer.enable_truncation(tokens_max)
    return tokenizer


def _onnx(file: Path) -> Callable[[Tokens, Tokens, Tokens], Floats]:
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # More threads would only compete with this machine's agents.
    session = onnxruntime.InferenceSession(file, options, providers=["CPUExecutionProvider"])
    names = [item.name for item in session.get_inputs()]

    def forward(ids: Tokens, mask: Tokens, types: Tokens) -> Floats:
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": types}
        return np.asarray(session.run(None, {name: inputs[name] for name in names})[0], np.float32)

    return forward


def _weights(exists: Callable[[str], bool]) -> str | None:
    """Return the best weights file that this installation can run, or None if there is none or the tokenizer is missing."""
    onnx = ONNX_FILES if importlib.util.find_spec("onnxruntime") else ()
    return next(filter(exists, (*onnx, SAFETENSORS_FILE)), None) if exists(TOKENIZER_FILE) else None


def _download(name: str) -> Path:
    """Download a model from huggingface.co unless it is cached, and return its folder in the hub's cache."""
    import huggingface_hub as hub

    repository, _, revision = name.partition("@")
    revision = revision or "main"
    try:
        cached = hub.try_to_load_from_cache(repository, TOKENIZER_FILE, revision=revision)
        if isinstance(cached, str) and _weights(lambda file: (Path(cached).parent / file).is_file()):
            return Path(cached).parent
        files = hub.list_repo_files(repository, revision=revision)
        if weights := _weights(files.__contains__):
            for file in (CONFIG_FILE, POOLING_FILE, PROMPTS_FILE, f"{weights}_data", weights):
                if file in files:
                    hub.hf_hub_download(repository, file, revision=revision)
            # Download the tokenizer last, so that an interrupted download does not look complete.
            return Path(hub.hf_hub_download(repository, TOKENIZER_FILE, revision=revision)).parent
    except Exception as error:  # The hub library lets its HTTP client's errors through.
        raise Unavailable(
            f"the model {name!r} is not a folder, and cannot be downloaded from huggingface.co: {error}",
            hint="under `memory:` in aip.yaml, name a folder, OWNER/NAME or OWNER/NAME@REVISION",
        ) from error
    raise Unavailable(f"{name} has no model that this installation can run", hint=_NEEDS)
