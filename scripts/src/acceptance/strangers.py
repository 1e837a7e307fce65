"""Two platforms that share nothing: the second one lets an agent of the first in, by its credential, and turns it away."""

from __future__ import annotations

import json

from aip.actors.launch.ray_head import free_port

from .user import User

NOT_VERIFIED = 8
AGENTS = """
import aip


class Visitor(aip.Agent):
    @aip.capability
    async def hello(self) -> str:
        return "hello"


class Historian(aip.Agent):
    @aip.capability
    async def tell(self, ctx: aip.Context) -> str:
        return f"{ctx.principal.id} of {ctx.principal.attributes['team']}"
"""


def a_strangers_agent_comes_in_until_it_is_revoked(user: User) -> str:
    host = user.home.with_name("host")
    (user.folder / "strangers.py").write_text(AGENTS)
    url, there = (f"http://127.0.0.1:{free_port()}" for _ in range(2))

    # The first platform issues credentials to two agents.
    user.aip("agents", "call", "strangers:Visitor/ada", "hello", code=0)
    user.aip("gateway", "up", "--port", url.rpartition(":")[2], code=0)
    card = json.loads(user.aip("identity", "card", "visitor/ada", "-o", "json", code=0).stdout)
    for name in ("ada", "bob"):
        issue = ("identity", "issue", f"visitor/{name}", "--claim", "department=billing", "--for", "1h")
        user.aip(*issue, "--out", f"{name}.vc.json", code=0)

    # The second one is told whom to trust, and nothing else.
    def verify(name: str, code: int, issuer: str = card["owner"]) -> str:
        return user.aip(
            "identity", "verify", f"{name}.vc.json", "--trust", issuer, home=host, code=code
        ).stderr

    verify("ada", 0)
    user.expect("not trusted" in verify("ada", NOT_VERIFIED, card["id"]), "another issuer is trusted")
    issuer = {
        "issuer": card["owner"],
        "url": url,
        "project": "default",
        "may": ["historian.*"],
        "attributes": {"team": "department"},
    }
    user.aip("agents", "call", "strangers:Visitor/any", "hello", home=host, code=0)
    (host / "gateway.yaml").write_text(json.dumps({"credentials": [issuer]}))
    user.aip("agents", "call", "strangers:Historian/any", "tell", home=host, code=1)  # Its owner has no team.
    user.aip("gateway", "up", "--port", there.rpartition(":")[2], home=host, code=0)
    try:
        login = ("--context", "local", "login", there, "--name", "there", "--credential")
        user.aip(*login, "ada.vc.json", code=0)
        told = user.aip(
            "--context", "there", "agents", "call", "historian/any", "tell", code=0
        ).stdout.strip()
        user.expect(told == f"user:{card['id']} of billing", f"the historian said {told!r}")
        user.aip("--context", "there", "agents", "call", "visitor/any", "hello", code=4)
        seen = json.loads(
            user.aip("--context", "there", "identity", "card", "historian/any", "-o", "json", code=0).stdout
        )
        user.expect(seen["endpoints"]["rest"] == f"{there}/v1/agents/historian/any", f"its card: {seen}")
        user.aip(*login, "bob.vc.json", code=0)

        user.aip("--context", "local", "identity", "revoke", "ada.vc.json", code=0)
        user.aip("--context", "local", "kill", "visitor/bob", "--level", "revoke", code=0)
        for name in ("ada", "bob"):
            refused = user.aip(*login, f"{name}.vc.json", code=NOT_VERIFIED).stderr
            user.expect("revoked" in refused, f"{name} is refused for another reason: {refused}")
            user.expect("revoked" in verify(name, NOT_VERIFIED), f"{name}'s credential still verifies")
    finally:
        user.aip("context", "use", "local", code=0)
        user.aip("down", home=host, code=0)
    user.aip("gateway", "down", code=0)
    return "by credential, without a shared secret"
