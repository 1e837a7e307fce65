"""The environment of a platform that `aip guard` or an MCP server starts."""

from aip.actors.launch.detached import platform_environment
from aip.storage.at_rest import record_path
from aip.storage.settings import Home


def test_the_platform_gets_the_key_of_its_sealed_home_and_no_other_secret(tmp_path, monkeypatch):
    home, secrets = Home(tmp_path), {"HOME_KEY", "OPENAI_API_KEY"}
    for name in secrets:
        monkeypatch.setenv(name, "value")
    assert platform_environment(home).keys() & secrets == set()
    record_path(home).parent.mkdir()
    record_path(home).write_text('{"key": "HOME_KEY", "key_id": "1"}')
    assert platform_environment(home).keys() & secrets == {"HOME_KEY"}
