"""A secret that is nowhere: the error says in whose environment it was looked for, and what helps at once."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.errors import NotFound
from aip.secret import keep_in_file, resolve
from aip.storage.settings import Home


def test_missing_secret_error_names_the_environment_that_was_searched(tmp_path: Path) -> None:
    home = Home(tmp_path)
    with pytest.raises(NotFound, match="environment variable AIP_NONE of this process") as told:
        resolve("secret:AIP_NONE", home)
    assert "a platform keeps the environment that it was started in" in told.value.message
    assert "`aip secret set AIP_NONE`" in told.value.hint
    keep_in_file("AIP_NONE", "x", home)
    assert resolve("secret:AIP_NONE", home) == "x"
