"""Telling over real sockets: a signed webhook, a mail, and a courier between them and the outbox."""

from __future__ import annotations

import asyncio
import email
import email.policy
import json
import random
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from kill_kit import order

from aip.errors import NotFound, UsageError
from aip.governance.effects.webhook import signature
from aip.governance.notify import senders as delivery, settings
from aip.governance.notify.events import encode, event_of
from aip.governance.notify.senders import senders
from aip.runtime.notifications import (
    AGE_MAX_S,
    Delivery,
    NotDelivered,
    Notification,
    NotificationQueue,
    decode_record,
    encode_record,
)
from aip.storage.settings import Home
from aip.storage.settings.file import section

SECRET = "a shared secret of twenty-four bytes and more"
BODY = encode(event_of(order("greeter", reason="x\r\nBcc: all@example.com", epoch=3), "f00d"))
PARCEL = Notification("pager", "f00d-3", BODY, 1_000.0, 1_000.0)


def parsed(**receivers):
    with tempfile.TemporaryDirectory() as folder:
        home = Home(Path(folder))
        (home.root / "aip.yaml").write_text(json.dumps({"notify": {"receivers": receivers}}))
        return section(home, settings.NAME, settings.NotifySettings)


@asynccontextmanager
async def http(*statuses, delay_s=0.0):
    """A receiver on loopback: what it was sent, and its URL. Answers these statuses in turn, then the last one."""
    heard, left = [], list(statuses)

    async def serve(reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        fields = {
            name.lower(): value.strip()
            for name, _, value in (line.partition(":") for line in head.splitlines()[1:] if line)
        }
        body = await reader.readexactly(int(fields["content-length"]))
        heard.append((head.split()[1], fields, body))
        await asyncio.sleep(delay_s)
        status = left.pop(0) if len(left) > 1 else left[0]
        location = "location: /elsewhere\r\n" if status == 302 else ""
        writer.write(
            f"HTTP/1.1 {status} x\r\n{location}content-length: 0\r\nconnection: close\r\n\r\n".encode()
        )
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        yield heard, f"http://127.0.0.1:{port}/hook"


def hook(url, **more):
    return settings.Webhook(url=url, secret="secret:HOOK", **more)


async def test_a_webhook_hears_the_event_signed_under_the_shared_secret():
    async with http(204) as (heard, url):
        await delivery.send_webhook(PARCEL, hook(url), lambda name: SECRET, 1_234.0)
    ((path, fields, body),) = heard
    assert path == "/hook"
    assert body == BODY
    assert fields["content-type"].startswith("application/cloudevents+json")
    assert fields["webhook-id"] == "f00d-3"
    assert fields["webhook-signature"] == signature(SECRET.encode(), "f00d-3", 1_234, BODY)
    assert fields["webhook-timestamp"] == "1234"


@pytest.mark.parametrize(("status", "final"), [(500, False), (404, False), (302, False), (410, True)])
async def test_non_success_status_fails_delivery_and_redirects_are_not_followed(status, final):
    async with http(status) as (heard, url):
        with pytest.raises(NotDelivered) as caught:
            await delivery.send_webhook(PARCEL, hook(url), lambda name: SECRET, 1.0)
    assert len(heard) == 1
    assert caught.value.final is final


async def test_unreachable_webhook_raises_not_delivered():
    async with http(200) as (_, url):
        pass
    with pytest.raises(NotDelivered):
        await delivery.send_webhook(PARCEL, hook(url), lambda name: SECRET, 1.0)


@asynccontextmanager
async def smtp_server(reply="250 ok", refused=()):
    """Just enough of RFC 5321 to take messages, for all but those who are `refused`."""
    messages = []

    async def serve(reader, writer):
        async def say(text):
            writer.write(text.encode() + b"\r\n")
            await writer.drain()

        await say("220 test")
        while line := (await reader.readline()).decode().strip():
            if line.upper() == "DATA":
                await say("354 go on")
                messages.append((await reader.readuntil(b"\r\n.\r\n"))[:-5])
                await say(reply)
            elif any(address in line for address in refused):
                await say("550 5.1.1 no such mailbox")
            else:
                await say("221 bye" if line.upper() == "QUIT" else "250 ok")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield messages, server.sockets[0].getsockname()[1]


def mailbox(port):
    return settings.Smtp(
        host="127.0.0.1", port=port, tls="none", sender="aip@example.com", to=["eve@example.com"]
    )


async def test_a_mail_says_what_happened_and_a_reason_cannot_become_a_header():
    async with smtp_server() as (messages, port):
        await delivery.send_mail(PARCEL, mailbox(port), lambda name: "")
    message = email.message_from_bytes(messages[0], policy=email.policy.default)
    assert message["Subject"] == "[AIP kill] greeter: terminate by user:ada"
    assert message["Message-ID"] == "<f00d-3@example.com>"
    assert message["Bcc"] is None
    assert "id: f00d-3" in message.get_content()


async def test_refused_mail_raises_not_delivered():
    async with smtp_server("554 no") as (_, port):
        with pytest.raises(NotDelivered):
            await delivery.send_mail(PARCEL, mailbox(port), lambda name: "")


async def test_mail_is_retried_only_for_refused_recipients():
    people = ["eve@example.com", "bob@example.com", "ann@example.com"]
    refused = ["bob@example.com", "ann@example.com"]
    async with smtp_server(refused=refused) as (messages, port):
        smtp = mailbox(port).model_copy(update={"to": people})
        outbox, rng = NotificationQueue(), random.Random(1)
        for record in outbox.queue(PARCEL.id, PARCEL.body, ["night"], 0.0):
            outbox.apply(record)
        with pytest.raises(
            NotDelivered, match=r"bob@example\.com: 550 5\.1\.1 no such mailbox; ann"
        ) as caught:
            await delivery.send_mail(outbox.head("night"), smtp, lambda name: "")
        outbox.apply(
            decode_record(
                encode_record(outbox.failed(outbox.head("night"), 0.0, rng, left=caught.value.left))
            )
        )
        refused.remove("ann@example.com")
        with pytest.raises(NotDelivered) as caught:
            await delivery.send_mail(outbox.head("night"), smtp, lambda name: "")
        assert caught.value.left == ("bob@example.com",)
        outbox.apply(outbox.failed(outbox.head("night"), 0.0, rng, left=caught.value.left))
        given_up = outbox.failed(outbox.head("night"), AGE_MAX_S, rng)
        assert (given_up.told, given_up.left) == (False, ("bob@example.com",))
        # Whoever was taken out of the receiver's addresses is waited for no more.
        await delivery.send_mail(
            outbox.head("night"), smtp.model_copy(update={"to": ["eve@example.com"]}), lambda name: ""
        )
    told = [email.message_from_bytes(message)["To"] for message in messages]
    assert told == [", ".join(people), "bob@example.com, ann@example.com"]


# The courier


class Desk:
    """A courier with a journal in memory."""

    def __init__(self, told):
        self.outbox, self.journal, self.notes = NotificationQueue(), [], []
        self.courier = Delivery(
            self.outbox,
            told,
            keep=self.journal.extend,
            note=lambda kind, subject, detail: self.notes.append((kind, subject)),
            clock=lambda: 1_000.0,
            rng=random.Random(1),
        )

    @asynccontextmanager
    async def at_work(self):
        task = asyncio.ensure_future(self.courier.run())
        try:
            yield self
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


async def test_journal_names_the_recipients_that_were_never_reached():
    async def tell(parcel):
        raise NotDelivered("refused", final=True, left=("bob@example.com",))

    desk = Desk({"night": tell})
    async with desk.at_work():
        desk.courier.post("f00d-3", BODY, ["night"])
        await until(lambda: len(desk.notes) == 2)
    assert desk.notes == [("notify.failed", "night"), ("notify.given_up", "night")]
    assert desk.journal[-1].left == ("bob@example.com",)


async def test_a_receiver_that_hangs_delays_neither_the_order_nor_another_receiver():
    async def hang(parcel):
        await asyncio.sleep(60)

    heard = []

    async def hear(parcel):
        heard.append(parcel.id)

    async with Desk({"slow": hang, "quick": hear}).at_work() as desk:
        for number in range(3):
            desk.courier.post(str(number), b"{}", ["slow", "quick"])
        await until(lambda: len(heard) == 3)
    assert heard == ["0", "1", "2"]
    assert [parcel.id for parcel in desk.outbox.notifications()] == ["0", "1", "2"]


async def test_a_receiver_without_its_secret_is_tried_again_and_that_is_noted_once():
    async def no_secret(parcel):
        raise NotFound("no secret HOOK")

    async with Desk({"pager": no_secret}).at_work() as desk:
        desk.courier.post("1", b"{}", ["pager"])
        await until(lambda: desk.notes)
    assert desk.notes == [("notify.failed", "pager")]
    assert desk.outbox.head("pager").due_at > 1_000.0


async def test_restarted_courier_sends_pending_notifications():
    async def down(parcel):
        raise NotDelivered("down", final=False)

    first = Desk({"pager": down})
    async with first.at_work():
        first.courier.post("1", b"{}", ["pager"])
        await until(lambda: first.notes)
    heard = []

    async def hear(parcel):
        heard.append((parcel.id, parcel.attempts))

    second = Desk({"pager": hear})
    for record in first.journal[:1]:  # Its record of the failure was lost with it.
        second.outbox.apply(record)
    async with second.at_work():
        await until(lambda: heard)
    assert heard == [("1", 0)]


async def test_configured_receivers_deliver_by_webhook_and_mail():
    async with http(500, 200) as (heard, url), smtp_server() as (messages, port):
        found = parsed(
            pager={"webhook": {"url": url, "secret": "secret:HOOK"}},
            night={
                "smtp": {
                    "host": "127.0.0.1",
                    "port": port,
                    "tls": "none",
                    "sender": "aip@example.com",
                    "to": ["eve@example.com"],
                }
            },
        )
        told = senders(found, lambda name: SECRET, lambda: 5.0)
        with pytest.raises(NotDelivered):
            await told["pager"](PARCEL)
        await told["pager"](PARCEL)
        await told["night"](PARCEL)
    assert len(heard) == 2
    assert len(messages) == 1


@pytest.mark.parametrize(
    ("receiver", "field"),
    [
        ({}, "exactly one"),
        ({"webhook": {"url": "ftp://x/", "secret": "secret:H"}}, "webhook.url"),
        ({"webhook": {"url": "https://ada:pw@x/", "secret": "secret:H"}}, "webhook.url"),
        ({"webhook": {"url": "https://x/", "secret": "s3cr3t"}}, "webhook.secret"),
        ({"smtp": {"host": "x", "sender": "a@x.org", "to": []}}, "smtp.to"),
        ({"smtp": {"host": "x", "sender": "a@x.org\nBcc: b@x.org", "to": ["b@x.org"]}}, "smtp.sender"),
        (
            {
                "smtp": {
                    "host": "x",
                    "tls": "none",
                    "password": "secret:P",
                    "sender": "a@x.org",
                    "to": ["b@x.org"],
                }
            },
            "password",
        ),
        ({"webhook": {"url": "https://x/", "secret": "secret:H"}, "from_level": "loud"}, "from_level"),
    ],
)
def test_a_wrong_receiver_names_the_field_and_never_repeats_a_secret(receiver, field):
    with pytest.raises(UsageError) as caught:
        parsed(pager=receiver)
    assert field in caught.value.message
    assert "s3cr3t" not in caught.value.message
    assert "pw@" not in caught.value.message


def test_receiver_gets_orders_at_or_above_its_level():
    one = parsed(pager={"webhook": {"url": "https://x/", "secret": "secret:H"}, "from_level": "drain"})
    wanted = [str(level) for level in settings.Level if one.receivers["pager"].wants(level)]
    assert wanted == ["drain", "terminate", "revoke", "lockdown"]


def test_a_dead_address_holds_no_later_notification_back():
    outbox, rng = NotificationQueue(), random.Random(0)
    for id in "abc":
        for record in outbox.queue(id, b"{}", ["finance"], 0.0):
            outbox.apply(record)
    for now, id in enumerate("abc"):
        assert (outbox.head("finance").id, outbox.head("finance").due_at) == (id, 0.0)
        outbox.apply(outbox.failed(outbox.head("finance"), 10.0 * now, rng, left=("gone@example.com",)))
    assert (outbox.head("finance").id, outbox.head("finance").left) == ("a", ("gone@example.com",))
