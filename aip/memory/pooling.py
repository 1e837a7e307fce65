"""Turns a transformer's token vectors into one vector for each text, by the modules that the model's `modules.json` lists.

    module of sentence-transformers   what is supported
    Transformer                       as the first module
    Pooling                           as the second module: the mean of the tokens, or the first token
    Dense                             any number of them, with tanh or without an activation, from safetensors
    Normalize                         any number of them

Anything else is refused, because a model without one of its steps still gives vectors, but not the ones that it was trained for.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from .transformer import (
    CONFIG_FILE,
    MODULES_FILE,
    POOLED,
    POOLING_FILE,
    PROMPTS_FILE,
    SAFETENSORS_FILE,
    Floats,
    Tokens,
    Transformer,
)

_TANH, _IDENTITY = "torch.nn.modules.activation.Tanh", "torch.nn.modules.linear.Identity"
# These are the supported values of the settings of Dense and Normalize. The first of each is its default.
_SUPPORTED = {
    "activation_function": (_TANH, _IDENTITY),
    "use_residual": (False,),
    "module_input_name": (POOLED,),
    "module_output_name": (None, POOLED),
}


class Pooling:
    """A model's steps after its transformer. Raises `ValueError` if one is missing or not supported.

    `mode` applies if no file of the model names one.
    """

    def __init__(self, model: Transformer, mode: str, has_prefix: bool) -> None:
        self._length = model.config(PROMPTS_FILE).get("truncate_dim")
        modules = [] if model.is_pooled else _modules(model)
        config = _required(model, modules[1][1]) if modules else model.config(POOLING_FILE)
        modes = [key.split("_")[2] for key, on in config.items() if on and key.startswith("pooling_mode_")]
        self._mode = (
            POOLED if model.is_pooled else str(config.get("pooling_mode") or " and ".join(modes) or mode)
        )
        if self._mode not in ("cls", "mean", POOLED):
            raise ValueError(f"it pools by {self._mode}; only mean and cls are supported")
        if has_prefix and not config.get("include_prompt", True):
            raise ValueError("it leaves its prompt out of the pooling, which is not supported")
        self._layers = [_layer(model, kind, path) for kind, path in modules[2:]]
        self.steps = [self._mode, *(path for kind, path in modules if kind == "Dense")]

    def __call__(self, output: Floats, mask: Tokens) -> Floats:
        if self._mode == "cls":
            output = output[:, 0]
        elif self._mode == "mean":
            output = (output * mask[:, :, None]).sum(1, dtype=np.float32) / np.maximum(
                mask.sum(1, keepdims=True), 1
            )
        for layer in self._layers:
            output = layer(output)
        return unit(output[:, : self._length])


def unit(vectors: Floats) -> Floats:
    """Normalize vectors to length 1. The zero vector of an empty text stays zero, and so matches nothing."""
    return np.asarray(vectors / np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), 1e-9), np.float32)


def _modules(model: Transformer) -> list[tuple[str, str]]:
    """Return the kind and the folder of each module, or [] if the model lists none."""
    if not (file := model.folder / MODULES_FILE).is_file():
        if dense := next(model.folder.glob("*_Dense"), None):
            raise ValueError(f"it has {dense.name}, but no {MODULES_FILE}")
        return []
    listed = json.loads(file.read_bytes())
    # The library has moved its classes between packages. A class of another library is the model's own code.
    kinds = [
        module["type"].rpartition(".")[2]
        if module["type"].startswith("sentence_transformers.")
        else module["type"]
        for module in listed
    ]
    if kinds[:2] != ["Transformer", "Pooling"] or not {"Dense", "Normalize"}.issuperset(kinds[2:]):
        raise ValueError(
            f"its modules are {', '.join(kinds)}; only Dense and Normalize may follow Transformer and Pooling"
        )
    return [(kind, module["path"]) for kind, module in zip(kinds, listed, strict=True)]


def _required(model: Transformer, path: str) -> Mapping[str, Any]:
    if not (config := model.config(file := f"{path}/{CONFIG_FILE}")):
        raise ValueError(f"{model.folder} lacks {file}")
    return config


def _layer(model: Transformer, kind: str, path: str) -> Callable[[Floats], Floats]:
    from safetensors.numpy import load_file

    config = _required(model, path) if kind == "Dense" else model.config(f"{path}/{CONFIG_FILE}")
    for key, supported in _SUPPORTED.items():
        if config.get(key, supported[0]) not in supported:
            raise ValueError(f"{path} has {key}={config[key]!r}, which is not supported")
    if kind == "Normalize":
        return unit
    weights = load_file(model.folder / path / SAFETENSORS_FILE)
    matrix, bias = weights["linear.weight"].T.astype(np.float32), weights.get("linear.bias", 0)
    activation = np.positive if config.get("activation_function") == _IDENTITY else np.tanh
    return lambda vectors: np.asarray(activation(vectors @ matrix + bias), np.float32)
