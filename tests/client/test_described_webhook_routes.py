"""A sender that the plan describes reaches an agent through the routes of an application."""

import hmac
import json
import time

from fastapi import FastAPI
from fastapi.testclient import TestClient
from test_embedded import typed

import aip
from aip.testing import application

SECRET = "made-up-secret"
WEBHOOK = {
    "header": "Billing-Signature",
    "separators": ";",
    "prefix": "h1=",
    "signed": "{timestamp}:{body}",
    "timestamp": {"prefix": "ts=", "tolerance": "1h"},
    "id": {"body": "event_id"},
    "type": {"body": "event_type"},
    "challenge": {"body": "challenge"},
}
handled = []


class Biller(aip.Agent):
    @aip.capability
    async def book(self, event: dict) -> None:
        handled.append((event["id"], event["type"]))


def test_a_described_webhook_starts_work_once_and_a_mismatch_is_explained(monkeypatch):
    monkeypatch.setenv("BILLING", SECRET)
    trigger = {"webhook": WEBHOOK, "secret": "secret:BILLING", "agent": "biller", "events": ["paid"]}
    plan = {"metadata": {"name": "shop"}, "agents": {"biller": Biller}, "triggers": {"billing": trigger}}
    web = FastAPI()
    web.mount("/aip", aip.routes())

    def post(secret=SECRET, **fields):
        body, at = json.dumps(fields), int(time.time())
        signature = hmac.digest(secret.encode(), f"{at}:{body}".encode(), "sha256").hex()
        headers = {"Billing-Signature": f"ts={at};h1={'0' * 64};h1={signature}"}
        return sender.post("/aip/hooks/shop/billing", content=body, headers=headers)

    monkeypatch.setattr("aip.gateway.service.TELL_EVERY_S", 0.05)
    with application(plan=plan) as app, TestClient(web) as sender:
        assert post(challenge="abc").text == "abc"
        assert post("another", challenge="abc").status_code == 403
        first, again = (post(event_id="e1", event_type="paid", attempt=at).json()["message"] for at in (1, 2))
        assert first == again
        app.wait_for(first)
        assert post(event_id="e2", event_type="refunded").headers["AIP-Dropped"] == "events"
        missing = post(event_type="paid")
        assert (missing.status_code, "the body's event_id" in missing.text) == (422, True)
        assert "the same secret" in post("another", event_id="e3", event_type="paid").text
        reason = "shop.billing: the header Billing-Signature has no valid signature"
        while reason not in typed(
            app.platform.home, "audit", "query", "--kind", "gateway.refused", "-o", "json"
        ):
            time.sleep(0.2)
        app.platform.kill("platform")
        assert post(event_id="e4", event_type="paid").status_code == 503
    assert handled == [("e1", "paid")]
