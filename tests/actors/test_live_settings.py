"""A section of aip.yaml while a platform runs: a change holds, a broken file changes nothing."""

from __future__ import annotations

import pytest

from aip.actors.records.live_settings import LiveSettings
from aip.governance.kill.settings import KillSettings
from aip.storage.settings import Home

STRICT = KillSettings(reset_signers=2)


@pytest.fixture
def notes():
    return []


@pytest.fixture
def follow(tmp_path, notes):
    def begin():
        return LiveSettings(
            Home(tmp_path), "kill", STRICT, lambda kind, subject, detail: notes.append((kind, detail))
        )

    return begin


def test_settings_reload_and_a_broken_file_keeps_the_last_valid_values(tmp_path, follow, notes):
    file = tmp_path / "aip.yaml"
    live = follow()
    assert (live.value, notes) == (KillSettings(), [])
    file.write_text("kill: {reset_signers: 3}")
    assert live.poll()
    assert not live.poll()
    assert live.value.reset_signers == 3
    assert notes == [("settings.changed", {"section": "kill", "now": {"reset_signers": 3}})]
    file.write_text("kill: {reset_signers: 99}")
    assert not live.poll()
    assert not live.poll()
    assert [kind for kind, _ in notes] == ["settings.changed", "settings.refused"]
    assert "aip.yaml:1:23: `kill.reset_signers` is 99; it must be 1 to 16" in notes[-1][1]["error"]
    assert live.value.reset_signers == 3
    assert follow().value.reset_signers == 3, "a process that starts on the broken file goes by what held"
    file.unlink()
    assert live.poll()
    assert live.value == KillSettings()


def test_a_file_that_was_never_valid_gives_strict_defaults(tmp_path, follow):
    (tmp_path / "aip.yaml").write_text("kill: [")
    live = follow()
    assert live.value == STRICT
    (tmp_path / "aip.yaml").write_text("")
    assert live.poll()
    assert live.value == KillSettings()


def test_an_error_in_another_section_is_ignored(tmp_path, follow):
    (tmp_path / "aip.yaml").write_text("audit: {keep_messages_mib: -1}\nkill: {reset_signers: 4}")
    assert follow().value.reset_signers == 4


def test_a_receiver_change_is_audited_without_its_url(tmp_path, notes):
    from aip.governance.notify.settings import NotifySettings

    live = LiveSettings(Home(tmp_path), "notify", NotifySettings(), lambda *note: notes.append(repr(note)))
    hook = "{url: 'https://hooks.example/T0/key-in-the-path', secret: 'secret:HOOK'}"
    (tmp_path / "aip.yaml").write_text(f"notify: {{receivers: {{pager: {{webhook: {hook}}}}}}}")
    assert live.poll()
    assert "receivers.pager" in notes[0]
    assert "key-in-the-path" not in notes[0]
