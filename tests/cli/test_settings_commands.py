"""`aip settings`: mistakes have their position, and configs/aip.yaml has the defaults of the code."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from aip.actors.launch.launcher import _limits
from aip.actors.records.platform import PlatformRecord
from aip.governance.kill import settings
from aip.storage.settings import DEFAULT_LIMITS, Home, Limits
from aip.storage.settings.file import SECTIONS, SettingsInvalid, Shape, check, flat, model_of, sample
from aip.storage.settings.limits import LimitSettings

Type = Callable[..., Result]
SAMPLE = Path(__file__).parents[2] / "configs" / "aip.yaml"


def write(home: Home, text: str) -> Home:
    home.make()
    (home.root / "aip.yaml").write_text(text)
    return home


def shown(typed: Type) -> dict[str, dict[str, Any]]:
    return {row["setting"]: row for row in json.loads(typed("settings show -o json").stdout)}


@pytest.mark.parametrize(
    ("text", "where", "message", "hint"),
    [
        ("kil: {}", "1:1", "there is no section `kil`", "did you mean `kill`?"),
        ("kill: {reset_signer: 2}", "1:8", "`kill` has no setting `reset_signer`", "`reset_signers`?"),
        ("kill:\n  reset_signers: 30", "2:18", "`kill.reset_signers` is 30; it must be 1 to 16", ""),
        ("kill: {reset_signers: true}", "1:23", "`kill.reset_signers` must be 1 to 16", ""),
        ("kill: {}\nkill: {}", "2:1", "`kill` occurs twice", "the first is in line 1"),
        ("limits: {density: [}", "1:20", "did not find expected node content", ""),
        ("limits: {loop_warn_s: 40}", "1:9", "loop_warn_s must be less than loop_fatal_s", ""),
        ("kill: {triggers: {spend_rate: 7}}", "1:31", "`kill.triggers.spend_rate` must be a map", ""),
        ("kill: {triggers: {lost_quorum: {level: lockdown}}}", "1:40", "must be one of throttle, pause", ""),
        (
            "notify: {receivers: {a: {webhook: {ur: x}}}}",
            "1:36",
            "has no setting `ur`",
            "did you mean `url`?",
        ),
        ("- kill", "1:1", "the file must be a map of sections", ""),
        ("a: &a [*a]", "1:8", "aliases are not supported", ""),
        ("kill: " + "[" * 500, "1:26", "nested deeper than 20", ""),
        ("kill: " + "[" * 100_000, "1:1006", "nest", ""),
        ("kill: !!python/name:os.system {}", "1:7", "could not determine a constructor", ""),
    ],
)
def test_a_mistake_has_its_position(text: str, where: str, message: str, hint: str, home: Home) -> None:
    with pytest.raises(SettingsInvalid) as caught:
        check(write(home, text))
    assert caught.value.message.startswith(f"{home.root}/aip.yaml:{where}: ")
    assert message in caught.value.message
    assert hint in caught.value.hint


def test_storing_a_secret_warns_of_a_variable_that_overrides_it(
    typed: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "warning" not in typed("secret set HOOK", input="stored").stderr
    monkeypatch.setenv("HOOK", "exported")
    assert "warning: the variable HOOK is set" in typed("secret set HOOK", input="stored").stderr


def test_a_secret_in_the_wrong_place_is_not_repeated(home: Home) -> None:
    with pytest.raises(SettingsInvalid) as caught:
        check(write(home, "notify: {receivers: {a: {webhook: {url: 'https://x', secret: hunter2}}}}"))
    assert "aip secret set" in caught.value.message
    assert "hunter2" not in str(caught.value.details) + caught.value.message


@pytest.mark.parametrize("name", ["kill", "notify", "audit"])
def test_a_former_settings_file_is_an_error(name: str, home: Home) -> None:
    home.make()
    (home.root / f"{name}.yaml").touch()
    with pytest.raises(SettingsInvalid, match=f"{name}.yaml: this file is no longer read") as caught:
        check(home)
    assert f"under `{name}:` in {home.root}/aip.yaml" in caught.value.hint


def test_every_limit_setting_maps_to_a_limit_and_applies(home: Home) -> None:
    assert set(LimitSettings.model_fields) <= {one.name for one in dataclasses.fields(Limits)}
    assert DEFAULT_LIMITS.but(**LimitSettings().model_dump()) == DEFAULT_LIMITS
    assert _limits(home) == {}
    assert _limits(write(home, "limits: {density: 7, mailbox_max: 1000}")) == {"density": 7}


# The sample


def uncommented(text: str) -> str:
    return re.sub(r"^#(?! )|^#(?=  )", "", text, flags=re.MULTILINE)


def names(shape: Shape, schema: dict[str, Any]) -> Iterator[str]:
    for key, one in schema.get("properties", {}).items():
        yield key
        inner = shape.resolved(one)
        yield from names(shape, inner)
        if isinstance(more := inner.get("additionalProperties"), dict):
            yield from names(shape, shape.resolved(more))


def test_the_sample_in_configs_is_current() -> None:
    assert SAMPLE.read_text() == sample(), "write it anew: aip settings sample > configs/aip.yaml"


def test_the_sample_shows_the_defaults_and_changes_nothing(home: Home) -> None:
    assert all(not one.model_fields_set for one in check(write(home, sample())).values())
    found = check(write(home, uncommented(sample())))
    assert set(found) == set(SECTIONS)
    for name in SECTIONS.keys() - {"notify", "opa", "nodes", "site"}:  # These have examples.
        assert found[name] == model_of(name)()


@pytest.mark.parametrize("name", SECTIONS)
def test_the_sample_explains_every_setting(name: str) -> None:
    shape, written = Shape(model_of(name)), uncommented(sample())
    for key in names(shape, shape.at(())):
        assert re.search(rf"^ +{key}:.*  # \S", written, re.MULTILINE), key


# The commands


def test_show_names_the_origin_of_each_value(typed: Type, home: Home) -> None:
    assert shown(typed)["kill.reset_signers"] | {"from": ""} == {
        "setting": "kill.reset_signers",
        "value": 1,
        "from": "",
    }
    settings.mark_as_cluster(home)
    assert shown(typed)["kill.reset_signers"]["value"] == 2
    write(home, "kill:\n  reset_signers: 3\n")
    rows = shown(typed)
    assert rows["kill.reset_signers"]["from"] == "aip.yaml:2"
    assert rows["limits.density"] == {"setting": "limits.density", "value": 500, "from": "default"}
    assert set(rows) >= {f"{name}.{one}" for name in SECTIONS for one in flat(model_of(name)().model_dump())}


def test_a_running_platform_keeps_the_limits_that_it_started_with(
    typed: Type, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = PlatformRecord("p", "127.0.0.1:1", "", 1, 0.0, "", limits={"density": 9})
    monkeypatch.setattr("aip.actors.launch.launcher.find", lambda _: running)
    write(home, "limits: {density: 700}")
    row = shown(typed)["limits.density"]
    assert (row["value"], running.in_force.density) == (9, 9)
    assert row["from"] == "aip.yaml at the last `aip up`; aip.yaml has 700, from the next `aip up` on"


def test_check_lists_settings_or_mistakes(typed: Type, home: Home) -> None:
    assert "the defaults are in force" in typed("settings check").stderr
    write(home, "kill: {reset_signers: 3}")
    assert json.loads(typed("settings check -o json").stdout)["set"] == ["kill.reset_signers"]
    write(home, "kill: {reset_signers: 0}\naudit: {keep_messages_mib: -1}")
    result = typed("settings check")
    assert result.exit_code == 2
    assert "`kill.reset_signers` is 0" in result.stderr
    assert "`audit.keep_messages_mib` is -1" in result.stderr
