"""Data of a bundle as YAML, read as OPA reads it.

Sources: OPA's `v1/bundle/bundle.go` (`Read`, `insertValue`, `getNormalizedPath`), `internal/merge/merge.go` and `v1/util/json.go`
(`Unmarshal`). What `AS_OPA` expects is what `yaml.unmarshal` of OPA v1.20.2 gives, which is the same conversion.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given, strategies as st
from policies_for_tests import files

from aip.governance.policy import data_file
from aip.governance.policy.bundle import from_files, pack, read, unpack
from aip.governance.policy.data_file import json_of_yaml, parse
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.engine import RegoCppEngine, decide

BLOCKING = """package aip

default allow := true

allow := false if input.subject in data.blocked

decision := {"allow": allow, "reasons": [], "obligations": []}
"""


@pytest.mark.parametrize("name", ["data.yaml", "data.yml", "blocked/data.yaml", "blocked/data.json"])
def test_subject_on_a_block_list_is_denied(tmp_path: Path, name: str) -> None:
    listed = "[mallory, eve]" if name.endswith("yaml") else '["mallory", "eve"]'
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text(listed if "/" in name else f"blocked: {listed}\n")
    (tmp_path / "rules.rego").write_text(BLOCKING)
    engine = RegoCppEngine()
    engine.load(unpack(pack(read(tmp_path))))
    assert not decide(engine, {"subject": "mallory"}, id="1").allow
    assert decide(engine, {"subject": "ada"}, id="2").allow


AS_OPA = {
    "a: [y, n, no, Yes, on, off, TRUE, ~, null, '']": '{"a":[true,false,false,true,true,false,true,null,null,""]}',
    "a: [08, 017, 0x1F, 0o17, 1_000, 0b11, +5, -0]": '{"a":[8,15,31,15,1000,3,5,0]}',
    "a: [1e3, 1.0, .5, 1., 0.00001, 1e-7, 1e21]": '{"a":[1000,1,0.5,1,0.00001,1e-7,1e+21]}',
    "a: [99999999999999999999, 18446744073709551615]": '{"a":[100000000000000000000,18446744073709551615]}',
    "a: ['12:30', 2026-01-31, 12:30, =, 1e400, 'no']": '{"a":["12:30","2026-01-31","12:30","=","1e400","no"]}',
    "{8080: a, 0x10: b, no: c, '1.5': d}": '{"8080":"a","16":"b","false":"c","1.5":"d"}',
    "a: &x {b: 1}\nc: *x\nd: !!str 5": '{"a":{"b":1},"c":{"b":1},"d":"5"}',
    "\ufeffa: |\n  x\n  y\n": '{"a":"x\\ny\\n"}',
    '{"a": 1.0, "b": 1e3}': '{"a": 1.0, "b": 1e3}',
    "# nothing\n": "null",
}


@pytest.mark.parametrize(("text", "expected"), AS_OPA.items(), ids=range(len(AS_OPA)))
def test_yaml_becomes_the_json_that_opa_makes_of_it(text: str, expected: str) -> None:
    assert json_of_yaml("data.yaml", text.encode()).decode() == expected


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(st.characters(codec="utf-8")),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(st.characters(codec="utf-8")), inner),
    max_leaves=20,
)


@given(VALUES)
def test_a_value_written_as_yaml_is_read_as_it_was(value: Any) -> None:
    assert parse("data.yaml", yaml.safe_dump(value).encode()) == value
    assert parse("data.yml", json.dumps(value).encode()) == value


@given(st.text(st.sampled_from("0123456789._-+eExXob:~nyY <&*!|[]{},'\"#\n\t") | st.characters()))
def test_any_text_is_a_value_or_refused(text: str) -> None:
    with suppress(BundleRejected):
        json.loads(json_of_yaml("aip/data.yaml", text.encode(errors="surrogatepass")))


REFUSED = {
    "a key twice": ("a: 1\na: 2", "data.yaml:2:1: .* second time"),
    "a second document": ("a: 1\n---\nb: 2", "data.yaml:2:1: a second document"),
    "a merge key": ("a: &x {b: 1}\nc: {<<: *x}", "merge keys"),
    "a tag": ("a: !!binary aGk=", "the tag"),
    "a tag of a list": ("a: !mine [1]", "the tag"),
    "a null as a key": ("~: 1", "in quotes"),
    "a fraction as a key": ("1.5: 1", "in quotes"),
    "a list as a key": ("? [a]\n: 1", "in quotes"),
    "no number of JSON": ("a: .inf", "no number"),
    "no YAML": ("a: [1", "data.yaml:2:1: not YAML"),
    "an unknown alias": ("a: *x", "no anchor &x"),
    "a list at the root": ("- a", "must hold an object"),
    "nothing": ("", "must hold an object"),
    "depth": ("a: " + "[" * 100 + "]" * 100, "nested more than"),
    "aliases that stand for gigabytes": (
        "a0: &a0 [xxxxxxxxxxxxxxxx]\n"
        + "".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]\n" for n in range(1, 12)),
        "repeat too much",
    ),
}


@pytest.mark.parametrize(("text", "words"), REFUSED.values(), ids=REFUSED)
def test_invalid_yaml_data_is_refused(text: str, words: str) -> None:
    with pytest.raises(BundleRejected, match=words):
        from_files({"data.yaml": text.encode()})


def test_yaml_has_a_limit_and_names_the_form_that_has_a_wider_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_file, "YAML_BYTES_MAX", 10)
    with pytest.raises(BundleRejected, match=r"data\.yaml is larger than 10 bytes"):
        from_files({"data.yaml": b"a: 12345678"})


def test_data_files_of_one_folder_add_up_and_may_not_contradict_each_other() -> None:
    made = from_files({"data.json": b'{"a": {"b": 1}}', "data.yaml": b"a: {c: 2}", "a/d/data.yml": b"[3]"})
    assert made.data == {"a": {"b": 1, "c": 2, "d": [3]}}
    with pytest.raises(BundleRejected, match=r"data\.yaml: 'b' is in another data file") as refused:
        from_files({"data.json": b'{"a": {"b": 1}}', "data.yaml": b"a: {b: 1}"})
    assert refused.value.hint == "see data.json"


def test_data_in_yaml_must_lie_under_the_roots() -> None:
    with pytest.raises(BundleRejected, match="data at 'other' is outside the roots"):
        from_files({**files(), "data.yaml": b"other: 1"})


NOT_SERVED = {
    "patch.json": (b'{"data": []}', "delta bundle"),
    "aip/.manifest": (b"{}", "not at the root"),
    ".manifest": (b'{"wasm": [{"entrypoint": "aip/decision", "module": "/policy.wasm"}]}', "WebAssembly"),
}


@pytest.mark.parametrize(("name", "body", "words"), [(name, *rest) for name, rest in NOT_SERVED.items()])
def test_unsupported_opa_bundle_files_are_refused_by_name(
    tmp_path: Path, name: str, body: bytes, words: str
) -> None:
    for path, text in {**files(), name: body}.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(text)
    with pytest.raises(BundleRejected, match=words):
        read(tmp_path)
