"""Send notifications to webhooks, Slack and mail receivers."""

from __future__ import annotations

import asyncio
import html
import json
import smtplib
import ssl
from collections.abc import Callable
from email.message import EmailMessage
from email.utils import formatdate
from functools import partial
from typing import Any

import msgspec

from ...runtime.backoff import retry_after_s
from ...runtime.notifications import NotDelivered, Notification, Send
from ..effects.connector import EffectFailed
from ..effects.proxy import Proxy
from ..effects.webhook import signatures
from .events import CONTENT_TYPE, WAITING, sentence
from .settings import NotifySettings, Receiver, Smtp, Webhook

# HTTP status codes that end delivery: "Gone" means that the receiver wants no more.
FINAL_STATUSES = frozenset({410})
SLACK_CHARS_MAX = 3_000  # Of a text object (docs.slack.dev, Block Kit).
SLACK_S = 10.0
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
        elif receiver.slack is not None:
            body, headers = slack_message(notification), {"content-type": "application/json"}
            await _post(
                resolve(receiver.slack.url).strip(), body, headers, SLACK_S, clock(), proxy, is_secret=True
            )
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
    await _post(webhook.url, notification.body, headers, webhook.timeout_s, now, proxy)


async def _post(
    url: str,
    body: bytes,
    headers: dict[str, str],
    timeout_s: float,
    now: float,
    proxy: Proxy | None,
    is_secret: bool = False,
) -> None:
    import httpx2  # Most platforms send no notifications.

    try:
        way = await proxy.for_httpx(url) if proxy else None
        async with (
            httpx2.AsyncClient(
                timeout=timeout_s, follow_redirects=False, trust_env=False, proxy=way
            ) as client,
            client.stream("POST", url, content=body, headers=headers) as answer,
        ):
            status, asked_s = answer.status_code, retry_after_s(answer.headers.get("retry-after"), now)
    except (httpx2.HTTPError, httpx2.InvalidURL, ValueError, EffectFailed) as error:
        raise NotDelivered(
            f"{type(error).__name__}: {'check the URL in its secret' if is_secret else error}"
        ) from None
    if not 200 <= status < 300:
        raise NotDelivered(f"HTTP {status}", final=status in FINAL_STATUSES, retry_after_s=asked_s)


def _line(value: Any) -> str:
    """A value on one line, without invisible characters, and without URLs that a mail program would turn into links."""
    text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
    return "".join(one if one.isprintable() else json.dumps(one)[1:-1] for one in text).replace(
        "://", "[:]//"
    )


def _lines(event: dict[str, Any]) -> list[str]:
    return [f"{name}: {_line(one)}" for name, one in event["data"].items() if name not in ("link", "ids")]


def slack_message(notification: Notification) -> bytes:
    """All but the link is `plain_text`, with the characters escaped that make mentions and links."""
    event: dict[str, Any] = msgspec.json.decode(notification.body)
    title, body = (
        html.escape(one, quote=False) for one in (_line(sentence(event)), "\n".join(_lines(event)))
    )
    cut = (one if len(one) <= SLACK_CHARS_MAX else f"{one[: SLACK_CHARS_MAX - 1]}…" for one in (title, body))
    texts = [{"type": "plain_text", "text": one, "emoji": False} for one in cut]
    if link := event["data"].get("link"):
        texts.append({"type": "mrkdwn", "text": f"<{html.escape(link)}|Open the console>", "verbatim": True})
    blocks = [{"type": "section", "text": one} for one in texts]
    return msgspec.json.encode(
        {"text": title, "blocks": blocks, "unfurl_links": False, "unfurl_media": False}
    )


def message_of(notification: Notification, smtp: Smtp) -> EmailMessage:
    event: dict[str, Any] = msgspec.json.decode(notification.body)
    message = EmailMessage()
    message["From"] = smtp.sender
    message["To"] = ", ".join(_waiting(notification, smtp))
    is_waiting = event["type"].startswith(WAITING)
    # An encoded word (RFC 2047) would be decoded, with any line break in it.
    title = _line(" ".join(sentence(event).split())).replace("=?", "= ?")
    message["Subject"] = f"[AIP{'' if is_waiting else ' kill'}] {title}"
    message["Date"] = formatdate(notification.queued_at)
    message["Message-ID"] = f"<{notification.id}@{smtp.sender.rpartition('@')[2]}>"
    message["Auto-Submitted"] = "auto-generated"  # RFC 3834: no out-of-office replies.
    lines = [f"{name}: {value}" for name, value in event["data"].items()]
    lines += [f"time: {event['time']}", f"id: {event['id']}"]
    message.set_content("\n".join([event["data"]["link"], "", *_lines(event)] if is_waiting else lines))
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
