"""The `audit:` section of aip.yaml, which limits the message records kept beside the audit log."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from ...storage.settings.file import Section

NAME = "audit"
MIB = 2**20


class AuditSettings(Section):
    """Settings for the audit log's per-message records, which are stored in separate files. Changes apply within a second."""

    # A message takes about 300 bytes, so 1 GiB holds the last 3.5 million.
    keep_messages_mib: Annotated[
        int, Field(ge=0, le=2**20, description="MiB of admitted messages, the latest; 0 keeps none.")
    ] = 1024
