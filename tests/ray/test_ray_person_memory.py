"""A person's memory on each host and through the gateway: consolidation outlasts `kill -9`, and the person pays for it."""

import json
import runpy
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

import httpx2
import pytest
from application_kit import EXAMPLES, gateway, key_of_the_shop, said
from hosts_kit import hosting
from ray_kit import CommandLine, until

import aip
from aip.actors.launch import launcher
from aip.client import Place, RemotePlatform
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

AGENT = "shop.support"
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
limits: {budget: {per_person: {per_day: {model_calls: 6}}}}
models:
  writer: {base_url: "URL", model: writer}
  noter: {base_url: "URL", model: noter}
agents:
  support:
    use: aip.models:LLMAgent
    config: {model: writer, memory: {per_person: true, consolidate: noter}}
"""


class Model:
    """Repeats its prompt as `writer`. As `noter` it notes a dog, but only once `is_free` is set."""

    def __init__(self, stack):
        self.is_asked, self.is_free = threading.Event(), threading.Event()
        server = stack.enter_context(
            runpy.run_path(str(EXAMPLES / "tutorial" / "model.py"))["server"](0, self.reply)
        )
        server.RequestHandlerClass.log_message = server.handle_error = lambda *_: None
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        stack.callback(self.is_free.set)
        self.url = f"http://127.0.0.1:{server.server_port}/v1"

    def reply(self, request):
        prompt = request["messages"][-1]["content"]
        if request["model"] == "writer":
            return {"content": "Biscuit!" if "Has a dog" in prompt else "I see."}
        self.is_asked.set()
        self.is_free.wait()
        facts = (
            [{"text": "Has a dog, Biscuit.", "replaces": []}]
            if "Biscuit" in json.loads(prompt)["message"]
            else []
        )
        return {"content": json.dumps({"facts": facts})}


def facts_of(user):
    return [item["text"] for item in user.chat.memory() if item["kind"] == "fact"]


@pytest.mark.parametrize("form", ["ray", pytest.param("database", marks=pytest.mark.nightly)])
def test_a_fact_is_noted_once_across_a_kill_and_only_its_person_has_it(form, tmp_path):
    with ExitStack() as stack:
        model, plan = Model(stack), tmp_path / "plan.yaml"
        plan.write_text(PLAN.replace("URL", model.url))
        # A client follows its database until the process ends, and notes in the folder that the server has stopped.
        folder = tempfile.TemporaryDirectory(prefix="aip-test-", ignore_cleanup_errors=True)
        home = Home(Path(stack.enter_context(folder)))
        stack.callback(launcher.stop, home, drain_s=None)
        host = stack.enter_context(hosting(form, home, plan)).start()
        owner = platform = stack.enter_context(aip.connect(home, lazy=True))
        kim = platform.as_user("kim", app="shop", timeout_s=120)
        first = said(kim, "My dog is Biscuit", agent=AGENT)
        until(model.is_asked.is_set)
        assert [item["kind"] for item in kim.chat.memory()] == [
            "message",
            "reply",
        ]  # The slow model delays no reader.

        host.kill()
        model.is_free.set()
        host.start()
        assert until(lambda: facts_of(kim)) == ["Has a dog, Biscuit."]

        if form == "ray":
            CommandLine(home)("project", "grant", "default", f"chat:{AGENT}")
            url, key = (
                stack.enter_context(gateway(home)),
                key_of_the_shop(home, "--role", "user", "--names-users"),
            )
            platform = stack.enter_context(RemotePlatform(Place(url, key)))
            request = {"model": AGENT, "user": "kim", "messages": [{"role": "user", "content": "My dog?"}]}
            shared = {"authorization": f"Bearer {key_of_the_shop(home, '--role', 'user')}"}
            refused = httpx2.post(
                f"{url}/openai/v1/chat/completions", json=request, headers=shared, timeout=120
            )
            assert refused.json()["error"]["code"] == "user.usage", refused.text
        kim, lee = (platform.as_user(name, app="shop", timeout_s=120) for name in ("kim", "lee"))
        assert [said(user, "What is my dog called?", agent=AGENT)["answer"] for user in (kim, lee)] == [
            "Biscuit!",
            "I see.",
        ]
        assert facts_of(lee) == []
        assert lee.chat.forget([item["id"] for item in lee.chat.memory()]) == 2

        kim.chat.delete(first["conversation"])
        assert [item["text"] for item in kim.chat.memory()] == ["What is my dog called?", "Biscuit!"]
        until(lambda: all(row["ended_at"] for row in owner.messages()))
        # Five turns alone could not use up Kim's six calls.
        errors = [said(kim, "Hello", agent=AGENT)["error"] for _ in range(3)]
        assert errors[-1]["code"] == "refused.budget"
