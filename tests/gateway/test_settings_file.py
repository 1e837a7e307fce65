"""Errors in gateway.yaml name their place and their cure, as those in aip.yaml do."""

from pathlib import Path

import pytest

from aip.errors import UsageError
from aip.gateway.settings import GatewaySettings, load
from aip.storage.settings import Home

ISSUER = "issuers:\n  - issuer: https://id.example.com\n    jwks_url: https://id.example.com/keys\n"


def loaded(folder: Path, text: str, encoding: str = "utf-8") -> GatewaySettings:
    (folder / "gateway.yaml").write_text(text, encoding)
    return load(Home(folder))


@pytest.mark.parametrize(
    ("text", "message", "hint"),
    [
        ("limts: {}", ":1:1: there is no section `limts`", "did you mean `limits`?"),
        ("limits:\n  stream: 3", ":2:3: `limits` has no setting `stream`", "did you mean `streams`?"),
        (
            f"{ISSUER}    audiance: aip",
            ":4:5: `issuers.0` has no setting `audiance`",
            "did you mean `audience`?",
        ),
        (
            "limits: {streams: 900}",
            ":1:19: `limits.streams` is 900; it must be 1 to 500",
            "docs/operate/gateway.md",
        ),
        ("public: [a]\npublic: [b]", ":2:1: `public` occurs twice", "line 1"),
        ("public: greeter", ":1:9: `public` must be a list", "docs/operate/gateway.md"),
        ("limits:\n\tstreams: 3", ":2:1: here is a tab", "spaces"),
        ("public: &all [*all]", "`public.0`", "docs/operate/gateway.md"),
    ],
)
def test_an_error_has_its_line_and_a_hint(tmp_path: Path, text: str, message: str, hint: str) -> None:
    with pytest.raises(UsageError) as raised:
        loaded(tmp_path, text)
    assert message in raised.value.message
    assert hint in raised.value.hint


def test_aliases_quoted_numbers_and_files_from_windows_are_read(tmp_path: Path) -> None:
    text = 'dids:\n- &one {did: "did:web:a", project: p}\n- {<<: *one, did: "did:web:b"}\nlimits: {streams: "7"}\n'
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        found = loaded(tmp_path, text, encoding)
        assert ([one.did for one in found.dids], found.limits.streams) == (["did:web:a", "did:web:b"], 7)
    assert loaded(tmp_path, "# nothing yet\n") == GatewaySettings()
