"""A transformer with its tokenizer, from a folder or from huggingface.co (`OWNER/NAME` or `OWNER/NAME@REVISION`).

ONNX weights are preferred, since onnxruntime (the `embed` extra) runs any architecture. A BERT also runs from its safetensors,
without the extra. A model's own code is never run. A model from the hub is downloaded once; later loads use no network.
"""

from __future__ import annotations

import importlib.util
import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from ..base.system.extras import install_command
from ..errors import Unavailable
from .settings import MULTILINGUAL

if TYPE_CHECKING:
    from tokenizers import Tokenizer

TOKENS_MAX = 256  # Texts are cut to MiniLM's training length. Averaging more tokens blurs the meaning.
# A larger vocabulary indicates a multilingual model. BERT has 30,522 tokens, RoBERTa 50,265, and multilingual models over
# 100,000.
ONE_LANGUAGE_TOKENS_MAX = 55_000
ONNX_FILES = ("onnx/model_quantized.onnx", "onnx/model.onnx", "model.onnx")
SAFETENSORS_FILE, TOKENIZER_FILE, CONFIG_FILE = "model.safetensors", "tokenizer.json", "config.json"
POOLING_FILE, PROMPTS_FILE = "1_Pooling/config.json", "config_sentence_transformers.json"
MODULES_FILE, INPUT_FILE = "modules.json", "sentence_bert_config.json"
POOLED = (
    "sentence_embedding"  # An ONNX file that has this output includes the pooling and the layers after it.
)
# These models take the mean of their tokens and nothing else, so their weights and tokenizer are all that they need.
_PLAIN = ("Xenova/all-MiniLM-L6-v2", MULTILINGUAL)
_OF_A_MODULE = re.compile(r"\d+_\w+/(?:config\.json|model\.safetensors)")

_NEEDS = (
    f"it needs {TOKENIZER_FILE}, and either a BERT's {SAFETENSORS_FILE} with {CONFIG_FILE}, or {ONNX_FILES[-1]} with"
    f" onnxruntime: {install_command('embed')}"
)


class Transformer:
    """A transformer model, loaded from a folder or from huggingface.co by name. Raises `Unavailable` if it cannot be loaded.

    With `has_modules`, the folder also gets the files that describe an embedding model's further steps.
    """

    def __init__(self, name: str, tokens_max: int = TOKENS_MAX, *, has_modules: bool = False) -> None:
        try:
            folder = Path(name).expanduser()
            self.folder = folder if folder.is_dir() else _download(name, has_modules)
            weights = _weights(lambda file: (self.folder / file).is_file())
            if weights is None:
                raise Unavailable(f"{name} has no model that this installation can run", hint=_NEEDS)
            file, config = self.folder / weights, self.config(CONFIG_FILE)
            self._forward, self.is_pooled = (
                (Bert(file, config), False) if weights == SAFETENSORS_FILE else _onnx(file)
            )
            tokens_max = min(tokens_max, config.get("max_position_embeddings", tokens_max))
            self.tokenizer = read_tokenizer(self.folder / TOKENIZER_FILE, tokens_max)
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
        path = self.folder / file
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


def _onnx(file: Path) -> tuple[Callable[[Tokens, Tokens, Tokens], Floats], bool]:
    """Return the forward pass of an ONNX file, and whether it gives one finished vector for each text."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # More threads would only compete with this machine's agents.
    session = onnxruntime.InferenceSession(file, options, providers=["CPUExecutionProvider"])
    names = [item.name for item in session.get_inputs()]
    outputs = [item.name for item in session.get_outputs() if item.name == POOLED]

    def forward(ids: Tokens, mask: Tokens, types: Tokens) -> Floats:
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": types}
        return np.asarray(session.run(outputs or None, {name: inputs[name] for name in names})[0], np.float32)

    return forward, bool(outputs)


def _weights(exists: Callable[[str], bool]) -> str | None:
    """Return the best weights file that this installation can run, or None if there is none or the tokenizer is missing."""
    onnx = ONNX_FILES if importlib.util.find_spec("onnxruntime") else ()
    return next(filter(exists, (*onnx, SAFETENSORS_FILE)), None) if exists(TOKENIZER_FILE) else None


def _download(name: str, has_modules: bool) -> Path:
    """Download what the hub's cache lacks of a model, and return the model's folder in that cache.

    Other libraries share the cache, and `transformers` takes no file of a module. So the cache has a whole embedding model only
    if it has `MODULES_FILE`, or has noted that the model has none.
    """
    import huggingface_hub as hub

    repository, _, revision = name.partition("@")
    revision = revision or "main"
    try:
        cached = hub.try_to_load_from_cache(repository, TOKENIZER_FILE, revision=revision)
        if isinstance(cached, str) and _weights(lambda file: (Path(cached).parent / file).is_file()):
            is_known = hub.try_to_load_from_cache(repository, MODULES_FILE, revision=revision) is not None
            if is_known or not has_modules or repository in _PLAIN:
                return Path(cached).parent
            revision = Path(
                cached
            ).parent.name  # The missing files must be of the same commit as the weights.
        files = hub.list_repo_files(repository, revision=revision)
        if weights := _weights(files.__contains__):
            settings = CONFIG_FILE, PROMPTS_FILE, INPUT_FILE, *filter(_OF_A_MODULE.fullmatch, files)
            # The list of modules and the tokenizer come last, so that an interrupted download does not look complete.
            for file in (*settings, f"{weights}_data", weights, MODULES_FILE):
                if file in files:
                    hub.hf_hub_download(repository, file, revision=revision)
            folder = Path(hub.hf_hub_download(repository, TOKENIZER_FILE, revision=revision)).parent
            if MODULES_FILE not in files:
                with suppress(
                    OSError
                ):  # A cache that cannot be written is compared with the hub at each load.
                    (absent := folder.parents[1] / ".no_exist" / folder.name).mkdir(
                        parents=True, exist_ok=True
                    )
                    (
                        absent / MODULES_FILE
                    ).touch()  # This is how the hub's cache notes a file that does not exist.
            return folder
    except Exception as error:  # The hub library lets its HTTP client's errors through.
        raise Unavailable(
            f"the model {name!r} is not a folder, is not whole in the cache, and cannot be downloaded from"
            f" huggingface.co: {error}",
            hint="run `aip doctor` once with access to huggingface.co; or, under `memory:` in aip.yaml, name a folder,"
            " OWNER/NAME or OWNER/NAME@REVISION",
        ) from error
    raise Unavailable(f"{name} has no model that this installation can run", hint=_NEEDS)


# The forward pass of BERT in numpy, for models that come without an ONNX file. MiniLM, E5 and BGE are BERTs.
#
# J. Devlin et al.: BERT: Pre-training of Deep Bidirectional Transformers for Language Understanding, 2019


Floats = npt.NDArray[np.float32]
Tokens = npt.NDArray[np.int64]  # Token arrays have one row per text.

GELU_ROWS = 16  # GELU processes this many rows at a time, so that intermediate results stay in the CPU cache.

_SUPPORTED = {"model_type": "bert", "hidden_act": "gelu", "position_embedding_type": "absolute"}


class Bert:
    """A BERT model. Calling it returns the last hidden layer, or the logits if the model has a classifier."""

    def __init__(self, file: Path, config: Mapping[str, Any]) -> None:
        from safetensors import safe_open

        for key, supported in _SUPPORTED.items():
            if config.get(key, supported) != supported:
                raise ValueError(f"a model with {key}={config[key]!r} runs only in ONNX form")
        self._layers, self._heads = config["num_hidden_layers"], config["num_attention_heads"]
        self._epsilon = config.get("layer_norm_eps", 1e-12)
        stored: Any = safe_open(file, "numpy")
        keys = stored.keys()
        names = {key.removeprefix("bert."): key for key in keys}
        # The token embeddings stay in the memory-mapped file: they make up four fifths of a multilingual model, and few of
        # their rows are used.
        self._vocabulary = stored.get_slice(names.pop("embeddings.word_embeddings.weight"))
        self._weights = {name: np.asarray(stored.get_tensor(key), np.float32) for name, key in names.items()}

    def __call__(self, ids: Tokens, mask: Tokens, types: Tokens) -> Floats:
        real = mask.astype(np.bool_)  # Selects the tokens that are not padding; only those are processed.
        lengths = mask.sum(1)
        starts = lengths.cumsum() - lengths
        state = np.concatenate([self._vocabulary[id : id + 1] for id in ids[real].tolist()], dtype=np.float32)
        state += self._weights["embeddings.position_embeddings.weight"][real.nonzero()[1]]
        state += self._weights["embeddings.token_type_embeddings.weight"][types[real]]
        state = self._normalize("embeddings", state)
        classifies = "classifier.weight" in self._weights
        for number in range(self._layers):
            layer = f"encoder.layer.{number}"
            attended = self._attend(layer, state, starts)
            if classifies and number == self._layers - 1:  # A classifier reads only each text's first token.
                attended, state = attended[starts], state[starts]
            state = self._residual(f"{layer}.attention.output", attended, state)
            wide = _gelu(self._linear(f"{layer}.intermediate.dense", state))
            state = self._residual(f"{layer}.output", wide, state)
        if classifies:
            return self._linear("classifier", np.tanh(self._linear("pooler.dense", state)))
        padded = np.zeros((*ids.shape, state.shape[1]), np.float32)
        padded[real] = state
        return padded

    def _attend(self, layer: str, state: Floats, starts: Tokens) -> Floats:
        def by_text(part: str) -> list[Floats]:
            heads = self._linear(f"{layer}.attention.self.{part}", state).reshape(len(state), self._heads, -1)
            return np.split(heads.swapaxes(0, 1), starts[1:], axis=1)

        attended = []
        for query, key, value in zip(by_text("query"), by_text("key"), by_text("value"), strict=True):
            scores = query @ key.swapaxes(1, 2) / math.sqrt(key.shape[2])
            shares = np.exp(scores - scores.max(2, keepdims=True, initial=-np.inf))
            attended.append(shares @ value / shares.sum(2, keepdims=True))
        return np.asarray(np.concatenate(attended, axis=1).swapaxes(0, 1).reshape(state.shape))

    def _residual(self, name: str, change: Floats, state: Floats) -> Floats:
        return self._normalize(name, self._linear(f"{name}.dense", change) + state)

    def _linear(self, name: str, state: Floats) -> Floats:
        product: Floats = state @ self._weights[f"{name}.weight"].T
        product += self._weights[f"{name}.bias"]
        return product

    def _normalize(self, name: str, state: Floats) -> Floats:
        state = state - state.mean(1, keepdims=True)
        state /= np.sqrt(np.square(state).mean(1, keepdims=True) + self._epsilon)
        state *= self._weights[f"{name}.LayerNorm.weight"]
        state += self._weights[f"{name}.LayerNorm.bias"]
        return state


def _gelu(x: Floats) -> Floats:
    """Apply GELU in place. Uses the tanh approximation, accurate to 0.001, because numpy has no erf."""
    for start in range(0, len(x), GELU_ROWS):
        part = x[start : start + GELU_ROWS]
        part *= 0.5 * (1 + np.tanh(math.sqrt(2 / math.pi) * part * (1 + 0.044715 * part * part)))
    return x
