"""The SMTP connector: mail through one server, from one sender, to allowed recipients.

    ctx.effect("mail", {"to": ["ada@example.com"], "subject": "Release 1.4", "text": "…"})
    → {"accepted": ["ada@example.com"], "id": "<…@example.com>"}

An SMTP message ends with a line that holds only a dot. The server takes responsibility for the message only after that line
(RFC 5321, 4.1.1.4 and 6.1). So sending the dot is the effect's irreversible step (its commit). Everything earlier is
preparation: connecting, STARTTLS with a certificate check, logging in, and sending the addresses and text. If the server
refuses one recipient, nobody gets the message. `Message-ID` is derived from the effect's idempotency key, so receivers can
recognise a repeat.

The server may disconnect after the final dot, without a reply. The effect's outcome is then unknown, since the server may have
accepted the message (RFC 1047).
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import smtplib
import socket
import ssl
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate
from typing import Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from ...base.system.tls import trusting
from .connector import ConnectorConfig, EffectFailed, NotAllowed, Prepared, Request
from .destination import is_loopback
from .vault import Vault, check_reference

RECIPIENTS_MAX = 100  # Every server must accept this many (RFC 5321, 4.5.3.1.8).
TEXT_CHARS_MAX = 1_000_000
SUBJECT_CHARS_MAX = 500
# The timeout for sending the "." line that ends an SMTP message. So short a write blocks only if the server has not read the
# text before it.
COMMIT_S = 0.2
_DOT = b".\r\n"
# A subset of RFC 5321's mailbox: no quotes, comments or groups. None of these characters can end a header or a command.
_MAILBOX = re.compile(
    r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~.-]{1,64}@[A-Za-z0-9]([A-Za-z0-9.-]{0,252}[A-Za-z0-9])?\Z"
)
_RECIPIENT = re.compile(r"(\*|[A-Za-z0-9!#$%&'*+/=?^_`{|}~.-]{1,64})@[A-Za-z0-9.-]{1,253}\Z")


def check_mailbox(text: str) -> str:
    """Validate a plain email address. Raises `ValueError`, as pydantic expects."""
    local = text.partition("@")[0]
    if not _MAILBOX.match(text) or ".." in text or local.startswith(".") or local.endswith("."):
        raise ValueError("expected a plain address such as ada@example.com, without a name before it")
    return text


class SmtpConfig(ConnectorConfig):
    connector: Literal["smtp"] = "smtp"
    host: str = Field(min_length=1, max_length=253)
    port: int = Field(default=587, ge=1, le=65_535)
    tls: Literal["starttls", "implicit", "none"] = "starttls"
    ca_file: str = ""  # A CA bundle to trust instead of the system's certificate authorities.
    user: str = ""
    password: str = ""  # A reference of the form secret:NAME.
    sender: str
    recipients: tuple[str, ...] = Field(min_length=1, max_length=1_000)  # Allowed addresses, or *@domain.
    hello: str = "localhost"  # The name sent in EHLO. The real host name may reveal too much.

    _sender = field_validator("sender")(check_mailbox)

    @field_validator("recipients")
    @classmethod
    def _are_recipients(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for text in value:
            if not _RECIPIENT.match(text):
                raise ValueError("each recipient must be an address, or *@domain")
        return tuple(text.lower() for text in value)

    @model_validator(mode="after")
    def _keeps_its_secrets(self) -> SmtpConfig:
        if bool(self.user) is not bool(self.password):
            raise ValueError("user and password go together: set both or neither")
        if self.password:
            check_reference(self.password)
        if self.tls == "none" and not is_loopback(self.host):
            raise ValueError("`tls: none` is only for a server on this machine, given by its IP address")
        return self

    def allows(self, mailbox: str) -> bool:
        mailbox = mailbox.lower()
        return mailbox in self.recipients or f"*@{mailbox.partition('@')[2]}" in self.recipients


class SmtpRequest(Request):
    to: tuple[str, ...] = Field(min_length=1)
    cc: tuple[str, ...] = ()
    bcc: tuple[str, ...] = ()
    subject: str = Field(max_length=SUBJECT_CHARS_MAX)
    text: str = Field(max_length=TEXT_CHARS_MAX)
    html: str = Field(default="", max_length=TEXT_CHARS_MAX)
    reply_to: str = ""

    @field_validator("to", "cc", "bcc")
    @classmethod
    def _are_mailboxes(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(check_mailbox(text) for text in value)

    @field_validator("subject", "reply_to")
    @classmethod
    def _is_one_line(cls, value: str) -> str:
        # Unicode has more line breaks than \r and \n, and some servers honour them.
        if not value.isprintable():
            raise ValueError("the header's value must be one line of printable text")
        return value

    @model_validator(mode="after")
    def _is_bounded(self) -> SmtpRequest:
        if self.reply_to:
            check_mailbox(self.reply_to)
        if len(self.all_recipients) > RECIPIENTS_MAX:
            raise ValueError(f"at most {RECIPIENTS_MAX} recipients are allowed")
        return self

    @property
    def all_recipients(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self.to, *self.cc, *self.bcc)))


class SmtpConnector:
    kind: ClassVar[str] = "smtp"

    def __init__(self, config: SmtpConfig, vault: Vault) -> None:
        self.config = config
        self._vault = vault

    def check(self, request: Any) -> SmtpRequest:
        wish: SmtpRequest = SmtpRequest.of(request)
        if refused := [mailbox for mailbox in wish.all_recipients if not self.config.allows(mailbox)]:
            raise NotAllowed(
                f"these addresses are not among the recipients of this connector: {', '.join(refused[:5])}"
            )
        return wish

    def describe(self, wish: SmtpRequest) -> str:
        return f"send mail to {', '.join(wish.all_recipients)}: {wish.subject}"

    async def prepare(self, wish: SmtpRequest, key: str, now: float) -> Prepared:
        message = self._message(wish, key, now)
        password = self._vault.resolve(self.config.password) if self.config.password else ""
        delivery = _Delivery(self.config, wish.all_recipients, message, password)
        try:
            await asyncio.to_thread(delivery.open)
        except BaseException:
            delivery.close()
            raise
        return delivery

    def _message(self, wish: SmtpRequest, key: str, now: float) -> EmailMessage:
        message = EmailMessage(policy=SMTP)
        message["From"] = self.config.sender
        message["To"] = ", ".join(wish.to)
        if wish.cc:
            message["Cc"] = ", ".join(wish.cc)
        if wish.reply_to:
            message["Reply-To"] = wish.reply_to
        message["Subject"] = wish.subject
        message["Date"] = formatdate(now)
        message["Message-ID"] = f"<{key}@{self.config.sender.partition('@')[2]}>"
        message.set_content(wish.text)
        if wish.html:
            message.add_alternative(wish.html, subtype="html")
        return message


class _Delivery:
    """The delivery of one email on one connection. `smtplib` blocks, so everything except the final dot runs in a thread."""

    def __init__(
        self, config: SmtpConfig, recipients: tuple[str, ...], message: EmailMessage, password: str
    ) -> None:
        self._config = config
        self._recipients = recipients
        self._message = message
        self._password = password
        self._closed = False
        self._smtp = _Session(config)

    def open(self) -> None:
        config, smtp = self._config, self._smtp
        where = f"{config.host}:{config.port}"
        try:
            smtp.connect(config.host, config.port)
            if self._closed:  # The delivery was cancelled before it had a socket to close.
                return
            smtp.ehlo_or_helo_if_needed()
            if config.tls == "starttls":
                smtp.starttls(context=smtp.trust)
                smtp.ehlo_or_helo_if_needed()
            if config.user:
                smtp.login(config.user, self._password)
            self._address()
            _expect(smtp.docmd("DATA"), 354, "the message")
            smtp.send(_quoted(self._message.as_bytes()))
        except ssl.SSLError as error:
            raise EffectFailed(f"{where}: TLS failed: {error.reason or error}") from None
        except smtplib.SMTPNotSupportedError:
            raise EffectFailed(
                f"the mail server {where} offers no {'STARTTLS' if not config.user else 'STARTTLS or log-in'}"
            ) from None
        except smtplib.SMTPResponseException as error:
            raise EffectFailed(f"{where} said {error.smtp_code}: {_words(error.smtp_error)}") from None
        except (smtplib.SMTPException, OSError) as error:
            raise EffectFailed(
                f"{where}: {error}", is_unreachable=isinstance(error, ConnectionRefusedError)
            ) from None
        finally:
            if self._closed:
                # Another thread called `close` while this one connected, so close the new socket.
                self.close()

    def _address(self) -> None:
        _expect(self._smtp.mail(self._config.sender), 250, "the sender")
        for mailbox in self._recipients:
            _expect(self._smtp.rcpt(mailbox), 250, mailbox)

    def commit(self) -> None:
        connection = self._smtp.sock
        if connection is None:
            raise EffectFailed("the server closed the connection before the end of the message")
        connection.settimeout(COMMIT_S)
        connection.sendall(_DOT)

    async def result(self) -> dict[str, Any]:
        code, words = await asyncio.to_thread(self._answer)
        if code != 250:
            raise EffectFailed(f"the server refused the message: {code}: {_words(words)}")
        return {"accepted": list(self._recipients), "id": str(self._message["Message-ID"])}

    def _answer(self) -> tuple[int, bytes]:
        if self._smtp.sock is not None:
            self._smtp.sock.settimeout(self._config.timeout_s)
        return self._smtp.getreply()

    async def discard(self) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. Any thread may call this, and it unblocks a thread that waits for the server."""
        self._closed = True
        connection = self._smtp.sock
        if connection is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self._smtp.close()


class _Session(smtplib.SMTP):
    """An `smtplib` client that also supports implicit TLS, if that is configured."""

    def __init__(self, config: SmtpConfig) -> None:
        super().__init__(local_hostname=config.hello, timeout=config.timeout_s)
        self.trust = None if config.tls == "none" else trusting(config.ca_file)
        self._implicit = config.tls == "implicit"
        self._host: str = config.host  # `starttls` verifies the certificate against this name.

    def _get_socket(self, host: str, port: int, timeout: float) -> socket.socket:
        plain = socket.create_connection((host, port), timeout)
        if self._implicit and self.trust is not None:
            return self.trust.wrap_socket(plain, server_hostname=host)
        return plain


def _quoted(message: bytes) -> bytes:
    """Encode a message for SMTP's DATA: CRLF line ends and doubled leading dots (RFC 5321, 4.5.2), without the final dot."""
    lines = re.sub(rb"\r\n|\r|\n", b"\r\n", message)
    doubled = re.sub(rb"(?m)^\.", b"..", lines)
    return doubled if doubled.endswith(b"\r\n") else doubled + b"\r\n"


def _expect(answer: tuple[int, bytes], code: int, what: str) -> None:
    if answer[0] != code and not (code == 250 and answer[0] == 251):
        raise EffectFailed(f"the mail server refused {what}: {answer[0]}: {_words(answer[1])}")


def _words(answer: bytes | str) -> str:
    text = answer.decode(errors="replace") if isinstance(answer, bytes) else answer
    return " ".join(text.split())[:300]
