"""The `memory:` section of aip.yaml, which selects the embedding and reranker models."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from ..storage.settings.file import Section

NAME = "memory"
STATIC, NONE = "static", "none"
MULTILINGUAL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
OTHER_LANGUAGES = (
    "the embedding model knows only English, so other languages are found mostly by their words; to find them by meaning"
    f" too, set memory.embedding to {MULTILINGUAL} in aip.yaml"
)


class MemorySettings(Section):
    """Settings of memories. Changes apply to each memory from its next start."""

    embedding: Annotated[
        str,
        Field(
            min_length=1,
            description="Model that compares meanings: static, none, a folder, or OWNER/NAME[@REVISION] on huggingface.co.",
        ),
    ] = STATIC
    reranker: Annotated[
        str,
        Field(
            min_length=1,
            description="Cross-encoder that reorders the best hits: none, a folder, or OWNER/NAME[@REVISION] on huggingface.co.",
        ),
    ] = NONE
