"""The Django example does what its guide says: its tests, its commands, Celery and its webhook."""

import base64
import hmac
import json
import signal
import time

import pytest
from django_shop_kit import until

SECRET = b"replace-this-with-the-carriers-secret"
# Celery's own transport through files stands in for a broker.
CELERY = """
from store.celery import app

folders = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), {queue!r})
app.conf.update(broker_url="filesystem://", broker_transport_options=folders)
"""


def test_its_tests_and_commands_pass_on_postgresql_and_leave_the_data_directory_alone(shop):
    shop.install("one", has_own_bank=True)
    # pytest-django only warns if a connection keeps it from dropping the test database.
    words = ("-m", "pytest", "-q", "-p", "pytest_django.plugin", "-W", "error::pytest.PytestWarning")
    report = shop.run(*words, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert "4 passed" in report
    assert shop.column("select datname from pg_database where datname like 'test%'") == []
    shop.run("manage.py", "migrate")
    shop.run("manage.py", "makemigrations", "--check")
    assert not shop.home.exists()
    shop.run("-m", "aip", "plan", "check", "plan.yaml")


@pytest.mark.nightly
def test_a_complaint_that_found_no_platform_is_sent_by_celery_and_a_webhook_arrives_under_wsgi(shop):
    shop.install("one")
    shop.fill()
    shop.column(
        "insert into store_complaint (order_id, photo, verdict) values ('A17', 'dent.jpg', '') returning id"
    )
    assert "no platform runs" in shop.run("manage.py", "send_complaints", code=1)
    (queue := shop.root / "queue").mkdir()
    (shop.current / "queued.py").write_text(CELERY.format(queue=str(queue)))
    shop.environment["C_FORCE_ROOT"] = "1"
    shop.start("celery", "-A", "queued", "worker", "--concurrency", "1")
    shop.serve("--workers", "1")

    def deliver(secret):
        body, now = json.dumps({"type": "delivered", "order": "A17"}), str(int(time.time()))
        signature = base64.b64encode(hmac.digest(secret, f"e1.{now}.{body}".encode(), "sha256")).decode()
        headers = {"webhook-id": "e1", "webhook-timestamp": now, "webhook-signature": f"v1,{signature}"}
        return shop.browser("customer").post("/aip/hooks/store/deliveries", content=body, headers=headers)

    assert "signature" in deliver(b"another secret").json()["detail"]
    assert deliver(SECRET).is_success
    until(
        lambda: shop.column("select id from store_order where is_delivered") == ["A17"], "the clerk notes it"
    )
    shop.run("-m", "celery", "-A", "queued", "call", "store.tasks.send_complaints")
    until(
        lambda: shop.column("select verdict from store_complaint") == ["ask for a refund"],
        "the clerk reviews it",
    )
    assert shop.run("manage.py", "send_complaints") == "sent: 0\n"

    shop.gunicorn.send_signal(signal.SIGTERM)
    assert shop.gunicorn.wait() == 0
    shop.column("update store_complaint set verdict = '' returning id")
    assert "no platform runs" in shop.run("manage.py", "send_complaints", code=1), "Celery must not take over"
