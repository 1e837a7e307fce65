"""Reads the signatures and annotations of users' code.

Since Python 3.14, an annotation may name a later class or an import under `TYPE_CHECKING`. The plain calls of `inspect` then
raise `NameError`, so the linter forbids them. Here such an annotation is a `ForwardRef`.
"""

from __future__ import annotations

import inspect
from annotationlib import Format, ForwardRef, get_annotations  # noqa: TID251
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)  # noqa: TID251


def annotations_of(kind: type) -> dict[str, Any]:
    """Return the annotations of a class, without those of its bases."""
    return get_annotations(kind, format=Format.FORWARDREF)


def return_type_of(function: Callable[..., Any]) -> Any:
    """Return a function's return annotation, or `inspect.Signature.empty`. Evaluating one that is a string may raise."""
    if isinstance(declared := signature_of(function).return_annotation, str):
        return inspect.signature(function, eval_str=True).return_annotation  # noqa: TID251
    return declared


def text_if_unresolved(annotation: Any) -> Any:
    """Return a `ForwardRef` as the string that `from __future__ import annotations` would give, and others unchanged."""
    return annotation.__forward_arg__ if isinstance(annotation, ForwardRef) else annotation
