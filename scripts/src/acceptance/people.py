"""People of one project at the gateway: each has their own rights, by `curl` and by plans, and is named in the audit log."""

from __future__ import annotations

import json
import subprocess
import time
from contextlib import suppress
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from aip.actors.launch.ray_head import free_port

from .user import User

ISSUER, AUDIENCE = "https://id.example.com", "aip"
DENIED = 4
KEY = ec.generate_private_key(ec.SECP256R1())

AGENTS = """
import aip


class Vault(aip.Agent):
    @aip.capability
    async def read(self, ctx: aip.Context) -> str:
        return f"for {ctx.principal.id}"


class Clerk(aip.Agent):
    @aip.capability
    async def fetch(self, ctx: aip.Context) -> str:
        return await ctx.call("vault", "read")
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: fetch, labels: {person: "user:ada"}}
agents:
  vault: {use: "agents:Vault", isolation: container}
  clerk: {use: "agents:Clerk", isolation: container}
tasks:
  fetch: {agent: clerk, capability: fetch, MAY}
outputs: {told: "${{ tasks.fetch.output }}"}
"""
OUTER = """
apiVersion: aip/v3
kind: Plan
metadata: {name: outer}
tasks:
  inner: {plan: ./plan.yaml}
outputs: {told: "${{ tasks.inner.output.told }}"}
"""


def people_act_with_their_own_rights(user: User) -> str:
    """Ada and Bob are operators of one project; only her token has the attribute that the vault demands."""
    url = _open_gateway(user)
    for person, clearance in (("ada", "finance"), ("bob", "none")):
        user.aip(
            "login", url, "--key", _token(person, clearance), "--name", person, "--project", "acme", code=0
        )
    user.aip("context", "use", "local", code=0)  # The last login was chosen.
    plans = user.folder / "people"
    plans.mkdir()
    (plans / "agents.py").write_text(AGENTS)
    (plans / "plan.yaml").write_text(PLAN.replace(", MAY", ""))
    (plans / "narrow.yaml").write_text(PLAN.replace("MAY", "may: [clerk.fetch]"))
    (plans / "outer.yaml").write_text(OUTER)

    def submit(person: str, plan: str, code: int) -> subprocess.CompletedProcess[str]:
        return user.aip("--context", person, "submit", plans / plan, code=code)

    for plan in ("plan.yaml", "outer.yaml"):
        told = json.loads(submit("ada", plan, 0).stdout)
        user.expect(told == {"told": "for user:ada"}, f"{plan} of Ada: {told}")
        refused = submit("bob", plan, DENIED).stderr  # His plan says that it is Ada's, too.
        user.expect(
            "clearance" in refused, f"{plan} of Bob is not refused for his attributes: {refused[-500:]}"
        )
    narrowed = submit("ada", "narrow.yaml", DENIED).stderr
    user.expect(
        "narrowed" in narrowed, f"a narrowed task asked for more than it was given: {narrowed[-500:]}"
    )
    last = json.loads(user.aip("--context", "ada", "run", "list", "-o", "json", code=0).stdout)[-1]["run"]
    user.aip("--context", "ada", "retry", f"{last}/fetch", code=0)
    user.until(lambda: _state(user, last) == "succeeded", "Ada's run did not succeed when it was retried")

    answers = {
        person: _curl(url, _token(person, clearance))
        for person, clearance in (("ada", "finance"), ("bob", "x"))
    }
    user.expect(answers["ada"] == (200, "for user:ada"), f"curl as Ada: {answers['ada']}")
    user.expect(answers["bob"][0] == 403, f"curl as Bob: {answers['bob']}")
    viewer = user.aip(
        "project", "key", "acme", "--role", "viewer", "--for", "user:vic", code=0
    ).stdout.strip()
    user.expect(_curl(url, viewer)[0] == 403, "a viewer's key calls an agent")

    log = user.aip("audit", "query", "-o", "json", "-n", "100000", code=0).stdout
    for person in ("user:ada", "user:bob"):
        user.expect(f'"person":"{person}"' in log.replace(": ", ":"), f"the audit log does not name {person}")
    user.aip("gateway", "down", code=0)
    user.aip("policy", "reload", user.checkout / "policies", code=0)
    return "two operators, a viewer"


def _open_gateway(user: User) -> str:
    """The gateway of a platform under the strict policy, for a project of three people; its address."""
    strict = json.loads((user.checkout / "policies/strict/config.json").read_text())
    strict["roles"]["clerk"] = [{"kinds": ["call"], "types": ["vault@acme"], "capabilities": ["read"]}]
    strict["members"]["types"] = {"clerk@acme": ["clerk"]}
    strict["attributes"]["required"] = [
        {"types": ["vault.*"], "capabilities": ["read"], "attributes": {"clearance": "finance"}}
    ]
    config = user.folder / "people.json"
    config.write_text(json.dumps(strict))
    user.aip("up", code=0)
    user.aip("policy", "reload", user.checkout / "policies", "--config", config, code=0)
    public = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key()))
    keys = user.home / "people-keys.json"
    keys.write_text(json.dumps({"keys": [{**public, "kid": "k", "alg": "ES256"}]}))
    issuer = {
        "issuer": ISSUER,
        "audience": AUDIENCE,
        "jwks_file": str(keys),
        "attributes": {"clearance": "clearance"},
    }
    (user.home / "gateway.yaml").write_text(json.dumps({"issuers": [issuer]}))
    user.aip("project", "create", "acme", code=0)
    for person in ("ada", "bob"):
        user.aip("project", "grant", "acme", f"user:{person}", "operator", code=0)
    port = free_port()
    user.aip("gateway", "up", "--port", port, code=0)
    return f"http://127.0.0.1:{port}"


def _token(person: str, clearance: str) -> str:
    claims = {
        "iss": ISSUER,
        "aud": AUDIENCE,
        "sub": person,
        "exp": time.time() + 3_600,
        "clearance": clearance,
    }
    return jwt.encode(claims, KEY, algorithm="ES256", headers={"kid": "k"})


def _curl(url: str, key: str) -> tuple[int, Any]:
    command = ["curl", "-sS", "-X", "POST", "-w", "\n%{http_code}", "-H", f"Authorization: Bearer {key}"]
    done = subprocess.run(
        [*command, f"{url}/v1/agents/vault/shared/read"],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    body, _, status = done.stdout.rpartition("\n")
    with suppress(ValueError):
        return int(status), json.loads(body)
    return int(status), body


def _state(user: User, run: str) -> str:
    view = json.loads(user.aip("run", "show", run, "-o", "json", code=0).stdout)
    return str(view["state"])
