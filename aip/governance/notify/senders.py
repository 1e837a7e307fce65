"""Send notifications to webhooks, Slack and mail receivers."""

from __future__ import annotations

import asyncio
import html
import json
import smtplib
from collections.abc import Callable
from email.message import EmailMessage
from email.utils import formatdate
from functools import partial
from typing import Any

import msgspec

from ...base.system.tls import trusting
from ...runtime.backoff import retry_after_s
from ...runtime.notifications import NotDelivered, Notification, Send
from ..effects.connector import EffectFailed
from ..effects.proxy import Proxy
from ..effects.webhook import signatures
from .events import CONTENT_TYPE, WAITING, sentence
from .settings import NotifySettings, Receiver, Smtp, Webhook

# HTTP status codes after which delivery is not retried. 410 (Gone) means that the receiver wants no more notifications.
FINAL_STATUSES = frozenset({410})
SLACK_CHARS_MAX = 3_000  # Slack's limit for a text object (docs.slack.dev, Block Kit).
SLACK_S = 10.0
SAID_CHARS_MAX = 100  # The maximum length of the SMTP reply quoted for one refused address.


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
    """POST the event with a Standard Webhooks 1.0 signature (HMAC-SHA256 over `id.timestamp.body`). Raises `NotDelivered`.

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
    import httpx2  # This is imported late, since most platforms send no notifications.

    try:
        route = await proxy.for_httpx(url) if proxy else None
        async with (
            httpx2.AsyncClient(
                verify=trusting(), timeout=timeout_s, follow_redirects=False, trust_env=False, proxy=route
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
    """Format a value as one line, with invisible characters escaped and URLs defused so that mail programs do not link them."""
    text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text).replace(
        "://", "[:]//"
    )


def _lines(event: dict[str, Any]) -> list[str]:
    return [f"{name}: {_line(value)}" for name, value in event["data"].items() if name not in ("link", "ids")]


def slack_message(notification: Notification) -> bytes:
    """Build the Slack message. Everything but the link is escaped `plain_text`, so it cannot create mentions or links."""
    event: dict[str, Any] = msgspec.json.decode(notification.body)
    title, body = (
        html.escape(text, quote=False) for text in (_line(sentence(event)), "\n".join(_lines(event)))
    )
    cut = (
        text if len(text) <= SLACK_CHARS_MAX else f"{text[: SLACK_CHARS_MAX - 1]}…" for text in (title, body)
    )
    texts = [{"type": "plain_text", "text": text, "emoji": False} for text in cut]
    if link := event["data"].get("link"):
        texts.append({"type": "mrkdwn", "text": f"<{html.escape(link)}|Open the console>", "verbatim": True})
    blocks = [{"type": "section", "text": text} for text in texts]
    return msgspec.json.encode(
        {"text": title, "blocks": blocks, "unfurl_links": False, "unfurl_media": False}
    )


def message_of(notification: Notification, smtp: Smtp) -> EmailMessage:
    event: dict[str, Any] = msgspec.json.decode(notification.body)
    message = EmailMessage()
    message["From"] = smtp.sender
    message["To"] = ", ".join(_waiting(notification, smtp))
    is_waiting = event["type"].startswith(WAITING)
    # Break up `=?`, since a mail program would decode an RFC 2047 encoded word, including any line break in it.
    title = _line(" ".join(sentence(event).split())).replace("=?", "= ?")
    message["Subject"] = f"[AIP{'' if is_waiting else ' kill'}] {title}"
    message["Date"] = formatdate(notification.queued_at)
    message["Message-ID"] = f"<{notification.id}@{smtp.sender.rpartition('@')[2]}>"
    message["Auto-Submitted"] = "auto-generated"  # This header suppresses out-of-office replies (RFC 3834).
    lines = [f"{name}: {value}" for name, value in event["data"].items()]
    lines += [f"time: {event['time']}", f"id: {event['id']}"]
    message.set_content("\n".join([event["data"]["link"], "", *_lines(event)] if is_waiting else lines))
    return message


async def send_mail(notification: Notification, smtp: Smtp, resolve: Callable[[str], str]) -> None:
    """Send one plain-text message to all addresses of a receiver. Raises `NotDelivered`, also if some addresses were refused.

    A server may accept a message for some addresses and refuse it for others (RFC 5321, 3.3). Only the refused addresses are
    retried.
    """
    if not _waiting(notification, smtp):
        return
    password = "" if smtp.password is None else resolve(smtp.password)
    try:
        refused = await asyncio.to_thread(_send, message_of(notification, smtp), smtp, password)
    except (smtplib.SMTPException, OSError) as error:
        raise NotDelivered(f"{type(error).__name__}: {error}") from None
    if refused:
        why = "; ".join(f"{address}: {code} {_text(reply)}" for address, (code, reply) in refused.items())
        raise NotDelivered(f"mail refused by {smtp.host}: {why}", left=tuple(refused))


def _waiting(notification: Notification, smtp: Smtp) -> list[str]:
    """Return the configured addresses to mail.

    If an earlier attempt reached only some addresses, return just the ones that the mail server refused.
    """
    return [address for address in smtp.to if not notification.left or address in notification.left]


def _text(said: bytes) -> str:
    return " ".join(said.decode(errors="replace").split())[:SAID_CHARS_MAX]


def _send(message: EmailMessage, smtp: Smtp, password: str) -> dict[str, tuple[int, bytes]]:
    """Send the email and return the refused addresses. Raises if the server refuses all of them."""
    context = trusting()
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
