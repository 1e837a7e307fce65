"""The service of `bench_rows/chat.py` behind a gateway, as a chat server. `PYTHONPATH` chooses the version of AIP."""

from __future__ import annotations

from bench_rows import chat
from bench_rows.stage import stage
from chat_server import report  # type: ignore[import-not-found]

with stage() as platform, chat.service(platform) as (port, keys, _):
    report(port, keys, platform.cpu_s)
