"""The `notify:` section of aip.yaml: who is notified of kill orders, and of work that waits for people.

    notify:
      receivers:
        pager:
          webhook: {url: "https://pager.example/hooks/aip", secret: "secret:PAGER_HOOK"}
          from_level: pause
        night-shift:
          smtp:
            host: mail.example
            user: aip
            password: "secret:MAIL_PASSWORD"
            sender: aip@example.com
            to: [night@example.com]

Without this section, kill orders appear only in the audit log and the event stream.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from ...base.ids import KEY, PROJECT
from ...storage.settings.file import Section
from ..effects.smtp import check_mailbox
from ..effects.vault import check_reference
from ..kill.orders import Level

NAME = "notify"
RECEIVERS_MAX = 32


def _url(text: str) -> str:
    parts = urlsplit(text)
    if parts.scheme not in ("https", "http") or not parts.hostname:
        raise ValueError("expected an http(s) URL with a host")
    if parts.username is not None:
        raise ValueError("expected a URL without user and password: they would leak into logs")
    return text


def _console_url(text: str) -> str:
    if not re.fullmatch(r"[\w.:/\[\]~%-]{1,500}", _url(text)):
        raise ValueError("expected a URL without a query, such as https://aip.example.com")
    return text.rstrip("/").removesuffix("/console")


Reference = Annotated[str, AfterValidator(check_reference)]
Mailbox = Annotated[str, AfterValidator(check_mailbox)]


EXAMPLE: dict[str, Any] = {
    "pager": {
        "webhook": {"url": "https://pager.example/hooks/aip", "secret": "secret:PAGER_HOOK"},
        "from_level": "pause",
    },
    "finance": {"slack": {"url": "secret:SLACK_URL"}, "events": ["approval", "doubt", "budget", "failed"]},
    "night-shift": {
        "smtp": {
            "host": "mail.example",
            "user": "aip",
            "password": "secret:MAIL_PASSWORD",
            "sender": "aip@example.com",
            "to": ["night@example.com"],
        }
    },
}


class Webhook(Section):
    """A receiver that gets a CloudEvent by HTTP POST, signed according to standardwebhooks.com."""

    url: Annotated[str, AfterValidator(_url), Field(description="The webhook's URL.")]
    secret: Annotated[
        Reference,
        Field(description="What it is signed with: whsec_… in base64, or any text of 24 bytes and more."),
    ]
    timeout_s: Annotated[float, Field(gt=0, le=60, description="The time limit of one attempt.")] = 10.0


class Smtp(Section):
    """A receiver that gets email through an SMTP server."""

    host: Annotated[str, Field(min_length=1, max_length=253, description="The mail server.")]
    port: Annotated[int, Field(ge=1, le=65_535, description="Its port.")] = 587
    tls: Annotated[
        Literal["starttls", "implicit", "none"], Field(description="How the connection is encrypted.")
    ] = "starttls"
    user: Annotated[str, Field(description="The user name; empty: no login.")] = ""
    password: Annotated[Reference | None, Field(description="That user's password.")] = None
    sender: Annotated[Mailbox, Field(description="The sender's address.")]
    to: Annotated[
        list[Mailbox], Field(min_length=1, max_length=100, description="The recipients' addresses.")
    ]
    timeout_s: Annotated[float, Field(gt=0, le=60, description="The time limit of one attempt.")] = 20.0

    @model_validator(mode="after")
    def _no_password_in_the_clear(self) -> Smtp:
        if self.password is not None and self.tls == "none":
            raise ValueError("the password would be sent unencrypted: set `tls` to `starttls` or `implicit`")
        return self


class Slack(Section):
    """A receiver that gets messages through a Slack incoming webhook."""

    url: Annotated[Reference, Field(description="The secret with its URL.")]


class Receiver(Section):
    """A receiver of notifications, with exactly one of `webhook`, `slack` and `smtp`."""

    webhook: Webhook | None = None
    slack: Slack | None = None
    smtp: Smtp | None = None
    events: list[
        Literal[
            "kill",
            "approval",
            "question",
            "login",
            "doubt",
            "budget",
            "failed",
            "stalled",
            "rollback",
            "chat",
        ]
    ] = Field(
        default=["kill"],
        min_length=1,
        description="Any of kill, approval, question, login, doubt, budget, failed, stalled, rollback, chat. "
        "failed includes failed runs, abandoned calls, dropped times and failing updates.",
    )
    project: Annotated[str, Field(description="The project whose work it hears of.")] = "default"
    arguments: Annotated[bool, Field(description="Whether it gets unlabelled arguments.")] = False
    per_minute: Annotated[int, Field(ge=1, le=1_000, description="More waiting work becomes a summary.")] = 10
    from_level: Annotated[
        Literal[tuple(level.value for level in Level)],  # type: ignore[valid-type]
        Field(description="The lowest level that is reported; lowered orders are always reported."),
    ] = "throttle"

    @model_validator(mode="after")
    def _exactly_one(self) -> Receiver:
        if sum(channel is not None for channel in (self.webhook, self.slack, self.smtp)) != 1:
            raise ValueError("a receiver needs exactly one of webhook, smtp, slack")
        if not PROJECT.match(self.project):
            raise ValueError(f"not a project's name: {self.project!r}")
        if self.project != "default" and "kill" in self.events:
            raise ValueError(
                "a single project's receiver cannot get kill orders, which concern all projects: set its `events` without `kill`"
            )
        return self

    def wants(self, level: Level) -> bool:
        return level >= Level(self.from_level)


class NotifySettings(Section):
    """The receivers that are notified of kill orders and of work that waits for a person. Changes apply within a second."""

    console_url: Annotated[
        str, AfterValidator(_console_url), Field(description="The gateway's URL, for links.")
    ] = "http://127.0.0.1:8700"
    receivers: dict[str, Receiver] = Field(
        default_factory=dict,
        max_length=RECEIVERS_MAX,
        description="The receivers, by names that you choose.",
        examples=[EXAMPLE],
    )

    @model_validator(mode="after")
    def _names(self) -> NotifySettings:
        for name in self.receivers:
            if not KEY.match(name):
                raise ValueError(f"not a receiver's name: {name!r}")
        return self
