"""The application's client of the outside world, and the names of the cells that the tests try."""

import json
import os
from pathlib import Path

import httpx2

URL = os.environ["ACTS_OUTSIDE"]
ROOT = Path(os.environ["ACTS_CELLS"]).parent
CELLS: dict[str, list[str]] = json.loads(Path(os.environ["ACTS_CELLS"]).read_text())  # Names by road.


def post_blocking(path: str, **body: object) -> tuple[int, str]:
    answer = httpx2.post(f"{URL}/{path}", json=body, verify=False, trust_env=False, timeout=None)
    return answer.status_code, answer.text


async def post(path: str, **body: object) -> tuple[int, str]:
    async with httpx2.AsyncClient(verify=False, trust_env=False, timeout=None) as client:
        answer = await client.post(f"{URL}/{path}", json=body)
    return answer.status_code, answer.text
