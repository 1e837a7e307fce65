"""The forward pass of BERT in numpy, for models that come without an ONNX file. MiniLM, E5 and BGE are BERTs.

J. Devlin et al.: BERT: Pre-training of Deep Bidirectional Transformers for Language Understanding, 2019
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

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
