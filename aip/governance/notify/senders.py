"""Send notifications of kill orders to webhooks and mail receivers."""

from __future__ import annotations

import asyncio
import smtplib
import ssl
from collections.abc import Callable
from email.message import EmailMessage
from email.utils import formatdate
from functools import partial
from typing import Any

import httpx2
import msgspec

from ...runtime.backoff import retry_after_s
from ...runtime.notifications import NotDelivered, Notification, Send
from ..effects.connector import EffectFailed
from ..effects.proxy import Proxy
from ..effects.webhook import signatures
from .events import CONTENT_TYPE, sentence
from .settings import NotifySettings, Receiver, Smtp, Webhook

# HTTP status codes that end delivery: "Gone" means that the receiver wants no more.
FINAL_STATUSES = frozenset({410})
SAID_CHARS_MAX = 100  # Of the server's answer about one address.


def senders(
    settings: NotifySettings,
    resolve: Callable[[str], str],
    clock: Callable[[], float],
    proxy: Proxy | None = None,
) -> dict[str, Send]:
    async def send(receiver: Receiver, notification: Notification) -> None:
        if receiver.webhook is not None:
            await send_webhook(notification, receiver.webhook, resolve, clock(), proxy)
        elif receiver.smtp is not None:
            await send_mail(notification, receiver.smtp, resolve)

    return {name: partial(send, receiver) for name, receiver in settings.receivers.items()}


async def send_webhook(
    notification: Notification,
    webhook: Webhook,
    resolve: Callable[[str], str],
    now: float,
    proxy: Proxy | None = None,
) -> None:
    """POST the event, signed as Standard Webhooks 1.0 says (HMAC-SHA256 over `id.timestamp.body`). Raises `NotDelivered`.

    The secret is read for each attempt, so a new value takes effect with the next one.
    """
    secret = resolve(webhook.secret)
    headers = {
        "content-type": CONTENT_TYPE,
        "webhook-id": notification.id,
        "webhook-timestamp": str(int(now)),
        "webhook-signature": signatures(secret, notification.id, int(now), notification.body),
    }
    try:
        way = await proxy.for_httpx(webhook.url) if proxy else None
        async with (
            httpx2.AsyncClient(
                timeout=webhook.timeout_s, follow_redirects=False, trust_env=False, proxy=way
            ) as client,
            client.stream("POST", webhook.url, content=notification.body, headers=headers) as answer,
        ):
            status, asked_s = answer.status_code, retry_after_s(answer.headers.get("retry-after"), now)
    except (httpx2.HTTPError, EffectFailed) as error:
        raise NotDelivered(f"{type(error).__name__}: {error}") from None
    if not 200 <= status < 300:
        raise NotDelivered(f"HTTP {status}", final=status in FINAL_STATUSES, retry_after_s=asked_s)


def message_of(notification: Notification, smtp: Smtp) -> EmailMessage:
    event: dict[str, Any] = msgspec.json.decode(notification.body)
    message = EmailMessage()
    message["From"] = smtp.sender
    message["To"] = ", ".join(_waiting(notification, smtp))
    message["Subject"] = f"[AIP kill] {' '.join(sentence(event).split())}"
    message["Date"] = formatdate(notification.queued_at)
    message["Message-ID"] = f"<{notification.id}@{smtp.sender.rpartition('@')[2]}>"
    message["Auto-Submitted"] = "auto-generated"  # RFC 3834: no out-of-office replies.
    lines = [f"{name}: {value}" for name, value in event["data"].items()]
    message.set_content("\n".join([*lines, f"time: {event['time']}", f"id: {event['id']}", ""]))
    return message


async def send_mail(notification: Notification, smtp: Smtp, resolve: Callable[[str], str]) -> None:
    """Send one plain-text message to all addresses of a receiver. Raises `NotDelivered`, also if some addresses were refused.

    A server may accept a message for some addresses and refuse it for others (RFC 5321, 3.3). Only those are tried again.
    """
    if not _waiting(notification, smtp):
        return
    password = "" if smtp.password is None else resolve(smtp.password)
    try:
        refused = await asyncio.to_thread(_send, message_of(notification, smtp), smtp, password)
    except (smtplib.SMTPException, OSError) as error:
        raise NotDelivered(f"{type(error).__name__}: {error}") from None
    if refused:
        why = "; ".join(f"{address}: {code} {_text(said)}" for address, (code, said) in refused.items())
        raise NotDelivered(f"refused by {smtp.host}: {why}", left=tuple(refused))


def _waiting(notification: Notification, smtp: Smtp) -> list[str]:
    """The addresses to send to: all, or those that were refused before and are still configured."""
    return [address for address in smtp.to if not notification.left or address in notification.left]


def _text(said: bytes) -> str:
    return " ".join(said.decode(errors="replace").split())[:SAID_CHARS_MAX]


def _send(message: EmailMessage, smtp: Smtp, password: str) -> dict[str, tuple[int, bytes]]:
    """Returns the refused addresses if the server accepted others, and raises if it refused all."""
    context = ssl.create_default_context()
    if smtp.tls == "implicit":
        server: smtplib.SMTP = smtplib.SMTP_SSL(smtp.host, smtp.port, timeout=smtp.timeout_s, context=context)
    else:
        server = smtplib.SMTP(smtp.host, smtp.port, timeout=smtp.timeout_s)
    with server:
        if smtp.tls == "starttls":
            server.starttls(context=context)
        if password:
            server.login(smtp.user, password)
        return server.send_message(message)
