"""The senders of webhooks. One class holds all that AIP knows of a sender, and `SENDERS` lists these classes. Pure.

Each has a `Scheme` that says how it signs, as a sender that a plan describes has (`Described`). All of these use HMAC-SHA256:

    sender      signed                 the event's id
    standard    id.timestamp.body      `webhook-id`, or Svix's `svix-id`
    stripe      timestamp.body         `id` in the body
    slack       v0:timestamp:body      `event_id`; for a post, its channel and time (Slack sends two events for one mention)
    github      body                   the body's digest, since an attacker could change the unsigned `X-GitHub-Delivery`;
                                       that header with `repeats: same_id`

Slack and GitHub also notify an app of its own actions. An agent that answered such an *echo* would loop forever.

A webhook delivers more than new requests. A post may be edited or deleted, or an issue may be labelled. The resulting event, a
*follow-up*, repeats the text of the original request. Each kind of follow-up has its own name, such as `issues.labeled` or
`message.message_changed`. With `follow_ups: drop`, a trigger accepts a follow-up only if its `events` setting lists that name.
With `follow_ups: take`, a trigger also accepts these unlisted follow-ups:

    sender    follow-ups that are accepted
    slack     notices, such as "user joined"; never an edit or a deletion
    github    all, with one exception: a trigger with a `prompt` ignores edits and deletions of posts, because its model
              would act on the same post twice

The lists of event names are used to check plans, never to drop an event. In them, `issues:opened,closed` stands for
`issues.opened` and `issues.closed`. They follow the packages `@octokit/webhooks`, `@slack/types` and `stripe`, of 2025 and 2026.
The other sources are the packages `standardwebhooks`, `slack-sdk`, `slack-bolt` and `@octokit/webhooks-methods`.
"""

from __future__ import annotations

import difflib
import hashlib
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Any, NamedTuple

import msgspec

from ..errors import InvalidPayload
from .signature_scheme import Answer, Place, Scheme, Timestamp

UNLISTED = "+"  # The prefix for an event name that is newer than the sender's list.
SIMILARITY_MIN = 0.85  # A misspelled name is at least this similar to the right one.
REMEMBERED_S = 7 * 86_400  # The broker remembers an event's id for at least this long.
# For each kind of GitHub post, the action that creates it.
GITHUB_POSTS = {
    **dict.fromkeys(("issues", "pull_request"), "opened"),
    **dict.fromkeys(("issue_comment", "commit_comment", "pull_request_review_comment"), "created"),
    **dict.fromkeys(("discussion", "discussion_comment"), "created"),
    "pull_request_review": "submitted",
}
GITHUB_REVISIONS = ("edited", "deleted")
SLACK_POSTS = (None, "bot_message", "file_share", "me_message", "thread_broadcast")  # Subtypes of `message`.
SLACK_REVISIONS = ("message_changed", "message_deleted")
# Slack's subscription names, by `channel_type`, where the two differ.
SLACK_SUBSCRIPTIONS = {"channel": "channels", "group": "groups"}
# A Stripe object has each of these events only once. Others, such as `updated`, may legitimately repeat with equal data.
STRIPE_ONCE = (".created", ".succeeded", ".completed", ".paid", ".async_payment_succeeded")
# Slack reports these events with the app itself as the user, so they look like the app's own actions. They are delivered
# anyway, since the app needs to know when it joins or leaves a channel.
SLACK_MEMBERSHIP = ("member_joined_channel", "member_left_channel")

Fields = Mapping[
    str, Any
]  # The headers of a request, a JSON object, or an event with `id`, `type` and `data`.


class Filter(NamedTuple):
    """The settings of a trigger that choose its events."""

    patterns: Sequence[str]
    takes_follow_ups: bool
    mode: str
    has_prompt: bool

    def names(self, *detailed: str) -> bool:
        """Return whether a pattern of the form TYPE.DETAIL matches one of these event names."""
        return any(
            "." in pattern and fnmatchcase(name, pattern) for pattern in self.patterns for name in detailed
        )


class Fault(NamedTuple):
    message: str
    hint: str


class Sender:
    """A sender of Standard Webhooks. The class of a vendor overrides what the vendor does differently."""

    name = "standard"
    setting = ""  # The trigger key that filters this sender's events, besides `events`.
    never_delivered: tuple[str, ...] = ()  # These events never reach a trigger.
    unchecked: tuple[str, ...] = ("",)  # Event names with these prefixes need not be in `listed`.
    has_details = True  # If true, an event is named TYPE.DETAIL, and TYPE alone is a name too.
    listed = ""
    # A request is verified by the first of these whose id it has in a header, or else by the last.
    schemes: tuple[Scheme, ...] = tuple(
        Scheme(
            f"{vendor}-signature",
            prefix="v1,",
            separators=" \t",
            signed="{id}.{timestamp}.{body}",
            encoding="base64",
            secret_encoding="whsec",  # noqa: S106 - the name of an encoding
            timestamp=Timestamp(f"{vendor}-timestamp"),
            id=Place(f"{vendor}-id"),
        )
        for vendor in ("webhook", "svix")
    )
    # The advice to an operator whose trigger has dropped a delivery for its body.
    on_equal_bodies = "the request has no id that could tell separate events apart"

    def scheme_of(self, headers: Fields) -> Scheme:
        return next(
            (scheme for scheme in self.schemes if scheme.value_at(scheme.id, headers) is not None),
            self.schemes[-1],
        )

    def identify(self, headers: Fields, data: dict[str, Any]) -> tuple[Any, Any]:
        """Return the id and the type that a request gives its event. Either may be empty."""
        scheme = self.scheme_of(headers)
        type = (
            scheme.value_at(scheme.type, headers, data)
            if scheme.type
            else data.get("type") or data.get("command")
        )
        return scheme.value_at(scheme.id, headers, data), type

    def handshake(self, event: Fields) -> Fields | None:
        """Return the answer to an event that only tests whether the URL belongs to the app, or None for other events."""
        return None

    def is_news(self, headers: Fields, event: Fields) -> bool:
        """Return whether an event may start work. A test of the URL may not, nor may an event that the app caused itself."""
        return event["type"] not in self.never_delivered

    def answer_to(self, event: Fields) -> Answer | None:
        """Return the response that the sender expects for an event, or None if it takes any."""
        return self.schemes[-1].answer

    def why_unwanted(self, wanted: Filter, type: str, data: Fields) -> str:
        """Return the trigger key that rejects an event (`events`, or the sender's `setting`), or "" if it is accepted."""
        return "" if any(fnmatchcase(type, pattern) for pattern in wanted.patterns) else "events"

    def occurrence_of(self, event: Fields) -> str:
        """Return the key by which duplicates of an event are recognised."""
        return str(event["id"])

    @cached_property
    def event_names(self) -> frozenset[str]:
        rows = [row.partition(":") for row in self.listed.split()]
        detailed = {
            f"{type}.{detail}" for type, _, details in rows for detail in details.split(",") if detail
        }
        return frozenset(detailed | {type for type, _, _ in rows if self.has_details})

    def fault_of(self, pattern: str) -> Fault | None:
        """Return the fault of an `events` pattern that matches no known event of the sender, or None if it is fine."""
        if pattern.removeprefix(UNLISTED) in self.never_delivered:
            return Fault("is never passed on to a trigger", "remove it")
        # As in `why_unwanted`, a pattern without a dot matches only the TYPE of a name TYPE.DETAIL.
        names, is_detailed = sorted(self.event_names), self.has_details and "." in pattern
        if pattern.startswith((UNLISTED, *self.unchecked)) or any(
            fnmatchcase(name, pattern)
            for name in names
            if is_detailed or not self.has_details or "." not in name
        ):
            return None
        meant = [name for name in names if name.endswith(f".{pattern}")][:1]
        if any(name.startswith(f"{pattern}.") for name in names):
            meant = [f"{pattern}.*"]
        meant = meant or difflib.get_close_matches(pattern[:100].lower(), names, 1, SIMILARITY_MIN)
        hint = f"if {self.name} has added it since this version of AIP, write {UNLISTED} before it"
        return Fault(
            f"matches no event that {self.name} sends",
            f"did you mean `{meant[0]}`? Or, {hint}" if meant else hint,
        )


class Described(Sender):
    """A sender that a plan describes."""

    on_equal_bodies = (
        "if separate events can have equal bodies, name their `id` under the trigger's `webhook`"
    )

    def __init__(self, scheme: Scheme) -> None:
        self.schemes = (scheme,)

    def identify(self, headers: Fields, data: dict[str, Any]) -> tuple[Any, Any]:
        """Raise `InvalidPayload` if the id or the type is missing, since the event could be repeated or dropped unnoticed."""
        (scheme,) = self.schemes
        if isinstance(scheme.value_at(scheme.challenge, headers, data), str):
            return "", ""
        values = scheme.value_at(scheme.id, headers, data), scheme.value_at(scheme.type, headers, data)
        for key, place, value in zip(("id", "type"), (scheme.id, scheme.type), values, strict=True):
            if isinstance(place, Place) and (type(value) not in (str, int) or value == ""):
                raise InvalidPayload(
                    f"the signature is right, but the event has no {key}: {place} is not a text or a whole number",
                    hint=f"correct `{key}` under the trigger's `webhook`",
                )
        id, name = ("" if value is None else str(value) for value in values)
        return id, name


class GitHub(Sender):
    name, setting = "github", "follow_ups"
    never_delivered = ("ping",)
    unchecked = ("repository_dispatch.",)  # Users invent these names.
    schemes = (Scheme("X-Hub-Signature-256", prefix="sha256=", type=Place("X-GitHub-Event")),)
    on_equal_bodies = "this trigger does not compare ids, so write `repeats: same_id` if separate events can have equal bodies"

    def is_news(self, headers: Fields, event: Fields) -> bool:
        """Also refuse an event that our own GitHub App caused. This is detectable only for an app's comments and issues."""
        data = _mapping(event["data"])
        app = _mapping(_mapping(data.get("comment") or data.get("issue")).get("performed_via_github_app"))
        return super().is_news(headers, event) and not (
            headers.get("x-github-hook-installation-target-type") == "integration"
            and str(app.get("id")) == headers.get("x-github-hook-installation-target-id")
            and _mapping(data.get("sender")).get("login") == f"{app.get('slug')}[bot]"
        )

    def why_unwanted(self, wanted: Filter, type: str, data: Fields) -> str:
        unmatched = super().why_unwanted(wanted, type, data)
        if not isinstance(action := data.get("action"), str):
            return unmatched
        needs_name = GITHUB_POSTS.get(type, action) != action and (
            not wanted.takes_follow_ups or (action in GITHUB_REVISIONS and wanted.has_prompt)
        )
        return "" if wanted.names(f"{type}.{action}") else unmatched or (self.setting if needs_name else "")

    listed = """
    branch_protection_configuration:disabled,enabled branch_protection_rule:created,deleted,edited
    check_run:completed,created,requested_action,rerequested check_suite:completed,requested,rerequested
    code_scanning_alert:appeared_in_branch,closed_by_user,created,fixed,reopened,reopened_by_user commit_comment:created create
    custom_property:created,deleted,promote_to_enterprise,updated custom_property_values:updated delete
    dependabot_alert:auto_dismissed,auto_reopened,created,dismissed,fixed,reintroduced,reopened deploy_key:created,deleted
    deployment:created deployment_protection_rule:requested deployment_review:approved,rejected,requested
    deployment_status:created
    discussion:answered,category_changed,closed,created,deleted,edited,labeled,locked,pinned,reopened,transferred,unanswered
    discussion:unlabeled,unlocked,unpinned discussion_comment:created,deleted,edited fork github_app_authorization:revoked
    gollum installation:created,deleted,new_permissions_accepted,suspend,unsuspend installation_repositories:added,removed
    installation_target:renamed issue_comment:created,deleted,edited
    issue_dependencies:blocked_by_added,blocked_by_removed,blocking_added,blocking_removed
    issues:assigned,closed,deleted,demilestoned,edited,labeled,locked,milestoned,opened,pinned,reopened,transferred,typed
    issues:unassigned,unlabeled,unlocked,unpinned,untyped label:created,deleted,edited
    marketplace_purchase:cancelled,changed,pending_change,pending_change_cancelled,purchased member:added,edited,removed
    membership:added,removed merge_group:checks_requested,destroyed meta:deleted milestone:closed,created,deleted,edited,opened
    org_block:blocked,unblocked organization:deleted,member_added,member_invited,member_removed,renamed
    package:published,updated page_build personal_access_token_request:approved,cancelled,created,denied
    project:closed,created,deleted,edited,reopened project_card:converted,created,deleted,edited,moved
    project_column:created,deleted,edited,moved projects_v2:closed,created,deleted,edited,reopened
    projects_v2_item:archived,converted,created,deleted,edited,reordered,restored
    projects_v2_status_update:created,deleted,edited public
    pull_request:assigned,auto_merge_disabled,auto_merge_enabled,closed,converted_to_draft,demilestoned,dequeued,edited
    pull_request:enqueued,labeled,locked,milestoned,opened,ready_for_review,reopened,review_request_removed,review_requested
    pull_request:synchronize,unassigned,unlabeled,unlocked pull_request_review:dismissed,edited,submitted
    pull_request_review_comment:created,deleted,edited pull_request_review_thread:resolved,unresolved push
    registry_package:published,updated release:created,deleted,edited,prereleased,published,released,unpublished
    repository:archived,created,deleted,edited,privatized,publicized,renamed,transferred,unarchived
    repository_advisory:published,reported repository_dispatch repository_import repository_ruleset:created,deleted,edited
    repository_vulnerability_alert:create,dismiss,reopen,resolve
    secret_scanning_alert:assigned,created,publicly_leaked,reopened,resolved,revoked,unassigned,validated
    secret_scanning_alert_location:created secret_scanning_scan:completed
    security_advisory:performed,published,updated,withdrawn security_and_analysis
    sponsorship:cancelled,created,edited,pending_cancellation,pending_tier_change,tier_changed star:created,deleted status
    sub_issues:parent_issue_added,parent_issue_removed,sub_issue_added,sub_issue_removed
    team:added_to_repository,created,deleted,edited,removed_from_repository team_add watch:started workflow_dispatch
    workflow_job:completed,in_progress,queued,waiting workflow_run:completed,in_progress,requested
    """


class GitHubByDelivery(GitHub):
    """GitHub, for a trigger that trusts the unsigned id of a delivery. A redelivery keeps that id."""

    schemes = (msgspec.structs.replace(GitHub.schemes[0], id=Place("X-GitHub-Delivery")),)
    on_equal_bodies = "the request lacks the header X-GitHub-Delivery, so check that no proxy removes it"


class Stripe(Sender):
    name, setting = "stripe", "mode"
    never_delivered = ("v2.core.event_destination.ping",)
    unchecked = ("v1.", "v2.")  # AIP has no list of Stripe's thin events.
    has_details = False
    schemes = (
        Scheme(
            "Stripe-Signature",
            prefix="v1=",
            separators=",",
            signed="{timestamp}.{body}",
            timestamp=Timestamp(prefix="t="),
            id=Place(body="id"),
        ),
    )

    def why_unwanted(self, wanted: Filter, type: str, data: Fields) -> str:
        has_other_mode = wanted.mode != "both" and data.get("livemode") is (wanted.mode == "test")
        return super().why_unwanted(wanted, type, data) or (self.setting if has_other_mode else "")

    def occurrence_of(self, event: Fields) -> str:
        """Return a hash of the content for the events that Stripe may send twice with different ids."""
        body = _mapping(event.get("data"))
        changed = _mapping(_mapping(body.get("data")).get("object"))
        if not (event["type"].endswith(STRIPE_ONCE) and changed.get("id")):
            return super().occurrence_of(event)
        facts = [event["type"], body.get("account"), body.get("livemode"), changed]
        return hashlib.sha256(msgspec.json.encode(facts, order="sorted")).hexdigest()

    listed = """
    account:updated account.application:authorized,deauthorized account.external_account:created,deleted,updated
    application_fee:created,refunded application_fee.refund:updated balance:available balance_settings:updated
    billing.alert:triggered billing.credit_balance_transaction:created billing.credit_grant:created,updated
    billing.meter:created,deactivated,reactivated,updated billing_portal.configuration:created,updated
    billing_portal.session:created capability:updated cash_balance:funds_available
    charge:captured,expired,failed,pending,refunded,succeeded,updated
    charge.dispute:closed,created,funds_reinstated,funds_withdrawn,updated charge.refund:updated
    checkout.session:async_payment_failed,async_payment_succeeded,completed,expired
    climate.order:canceled,created,delayed,delivered,product_substituted climate.product:created,pricing_updated
    coupon:created,deleted,updated credit_note:created,updated,voided customer:created,deleted,updated
    customer.discount:created,deleted,updated customer.source:created,deleted,expiring,updated
    customer.subscription:created,deleted,paused,pending_update_applied,pending_update_expired,resumed,trial_will_end,updated
    customer.tax_id:created,deleted,updated customer_cash_balance_transaction:created
    entitlements.active_entitlement_summary:updated file:created
    financial_connections.account:account_numbers_updated,created,deactivated,disconnected,reactivated,refreshed_balance
    financial_connections.account:refreshed_ownership,refreshed_transactions,upcoming_account_number_expiry
    identity.verification_session:canceled,created,processing,redacted,requires_input,verified
    invoice:created,deleted,finalization_failed,finalized,marked_uncollectible,overdue,overpaid,paid,payment_action_required
    invoice:payment_attempt_required,payment_failed,payment_succeeded,sent,upcoming,updated,voided,will_be_due
    invoice_payment:paid invoiceitem:created,deleted issuing_authorization:created,request,updated issuing_card:created,updated
    issuing_cardholder:created,updated issuing_dispute:closed,created,funds_reinstated,funds_rescinded,submitted,updated
    issuing_personalization_design:activated,deactivated,rejected,updated issuing_token:created,updated
    issuing_transaction:created,purchase_details_receipt_updated,updated mandate:updated
    payment_intent:amount_capturable_updated,canceled,created,partially_funded,payment_failed,processing,requires_action
    payment_intent:succeeded payment_link:created,updated payment_method:attached,automatically_updated,detached,updated
    payout:canceled,created,failed,paid,reconciliation_completed,updated person:created,deleted,updated
    plan:created,deleted,updated price:created,deleted,updated product:created,deleted,updated promotion_code:created,updated
    quote:accepted,canceled,created,finalized radar.early_fraud_warning:created,updated refund:created,failed,updated
    reporting.report_run:failed,succeeded reporting.report_type:updated reserve.hold:created,updated
    reserve.plan:created,disabled,expired,updated reserve.release:created review:closed,opened
    setup_intent:canceled,created,requires_action,setup_failed,succeeded sigma.scheduled_query_run:created
    source:canceled,chargeable,failed,mandate_notification,refund_attributes_required source.transaction:created,updated
    subscription_schedule:aborted,canceled,completed,created,expiring,released,updated tax.settings:updated
    tax_rate:created,updated terminal.reader:action_failed,action_succeeded,action_updated
    test_helpers.test_clock:advancing,created,deleted,internal_failure,ready topup:canceled,created,failed,reversed,succeeded
    transfer:created,reversed,updated treasury.credit_reversal:created,posted
    treasury.debit_reversal:completed,created,initial_credit_granted
    treasury.financial_account:closed,created,features_status_updated
    treasury.inbound_transfer:canceled,created,failed,succeeded
    treasury.outbound_payment:canceled,created,expected_arrival_date_updated,failed,posted,returned,tracking_details_updated
    treasury.outbound_transfer:canceled,created,expected_arrival_date_updated,failed,posted,returned,tracking_details_updated
    treasury.received_credit:created,failed,succeeded treasury.received_debit:created
    """


class Slack(Sender):
    name, setting = "slack", "follow_ups"
    never_delivered = ("url_verification", "event_callback", "message.message_replied")
    unchecked = ("/",)  # Users invent the names of commands.
    schemes = (
        Scheme(
            "X-Slack-Signature",
            prefix="v0=",
            signed="v0:{timestamp}:{body}",
            timestamp=Timestamp("X-Slack-Request-Timestamp"),
        ),
    )

    def identify(self, headers: Fields, data: dict[str, Any]) -> tuple[Any, Any]:
        """Also remove Slack's legacy shared secret from `data`."""
        data.pop("token", None)
        if not isinstance(inner := data.get("event"), dict):
            return super().identify(headers, data)
        # Identify a post by its channel and timestamp. Edits and deletions keep their `event_id`, since they may carry the
        # timestamp of the original post.
        is_post = (
            inner.get("type") in ("message", "app_mention") and inner.get("subtype") not in SLACK_REVISIONS
        )
        id = f"{inner.get('channel')}/{inner['ts']}" if is_post and inner.get("ts") else data.get("event_id")
        return id, inner.get("type")

    def handshake(self, event: Fields) -> Fields | None:
        return {"challenge": event["data"].get("challenge")} if event["type"] == "url_verification" else None

    def is_news(self, headers: Fields, event: Fields) -> bool:
        return "ssl_check" not in (data := _mapping(event["data"])) and not _is_slack_echo(data)

    def answer_to(self, event: Fields) -> Answer | None:
        """Slack shows the answer to a command or a form to a person, so that answer is empty."""
        return None if "event" in _mapping(event["data"]) else Answer()

    def why_unwanted(self, wanted: Filter, type: str, data: Fields) -> str:
        needs_name = (
            type == "app_rate_limited" and not wanted.takes_follow_ups and type not in wanted.patterns
        )
        if type == "message" and isinstance(post := data.get("event"), dict):
            subtype, place = post.get("subtype") or None, str(post.get("channel_type"))
            names = [f"message.{part}" for part in (SLACK_SUBSCRIPTIONS.get(place, place), subtype) if part]
            is_post = subtype in SLACK_POSTS
            # Other events are edits, or notices such as "user joined". Users expect `message.*` to match only new posts, so
            # compare the exact name of these.
            if wanted.names(*names) if is_post else f"message.{subtype}" in wanted.patterns:
                return ""
            needs_name = not is_post and (not wanted.takes_follow_ups or subtype in SLACK_REVISIONS)
        return super().why_unwanted(wanted, type, data) or (self.setting if needs_name else "")

    listed = """
    app_context_changed app_deleted app_home_opened app_installed app_mention app_rate_limited app_requested app_uninstalled
    app_uninstalled_team assistant_thread_context_changed assistant_thread_started block_actions block_suggestion call_rejected
    channel_archive channel_created channel_deleted channel_history_changed channel_id_changed channel_left channel_rename
    channel_shared channel_unarchive channel_unshared dialog_cancellation dialog_submission dialog_suggestion dnd_updated
    dnd_updated_user email_domain_changed emoji_changed entity_details_requested file_change file_comment_added
    file_comment_deleted file_comment_edited file_created file_deleted file_public file_shared file_unshared function_executed
    grid_migration_finished grid_migration_started group_archive group_close group_deleted group_history_changed group_left
    group_open group_rename group_unarchive im_close im_created im_history_changed im_open interactive_message invite_requested
    link_shared member_joined_channel member_left_channel
    message:channels,groups,im,mpim,app_home,assistant_app_thread,bot_message,channel_archive,channel_join,channel_leave
    message:channel_name,channel_posting_permissions,channel_purpose,channel_topic,channel_unarchive,ekm_access_denied
    message:file_share,group_archive,group_join,group_leave,group_name,group_purpose,group_topic,group_unarchive,me_message
    message:message_changed,message_deleted,pinned_item,reminder_add,thread_broadcast,unpinned_item message_action
    message_metadata_deleted message_metadata_posted message_metadata_updated pin_added pin_removed reaction_added
    reaction_removed shared_channel_invite_accepted shared_channel_invite_approved shared_channel_invite_declined
    shared_channel_invite_received shared_channel_invite_requested shortcut star_added star_removed subteam_created
    subteam_members_changed subteam_self_added subteam_self_removed subteam_updated team_access_granted team_access_revoked
    team_domain_change team_join team_rename tokens_revoked user_change user_huddle_changed user_profile_changed
    user_status_changed view_closed view_submission workflow_deleted workflow_published workflow_step_deleted workflow_step_edit
    workflow_step_execute workflow_unpublished
    """


SENDERS = {sender.name: sender for sender in (Sender(), GitHub(), Stripe(), Slack())}


def _is_slack_echo(data: Mapping[str, Any]) -> bool:
    event = _mapping(data.get("event"))
    if event.get("type") in SLACK_MEMBERSHIP:
        return False
    if event.get("type") == "app_mention" and _edited_after_s(event) > REMEMBERED_S:
        # Ignore an edit of an old mention: the broker may have forgotten the mention's id, and would deliver it again.
        return True
    # An edit or deletion event contains the post, and with it the author.
    after, before = _mapping(event.get("message")), _mapping(event.get("previous_message"))
    post = after or before or event
    if event.get("subtype") == "message_replied" or (
        after and before and _written(after) == _written(before)
    ):
        return True  # Ignore the event: Slack only updated a reply count or added a link preview.
    bots = [auth.get("user_id") for auth in _mappings(data.get("authorizations")) if auth.get("is_bot")]
    if post.get("user") and post["user"] in bots:
        return True
    app = post.get("app_id") or _mapping(post.get("bot_profile")).get("app_id")
    return bool(app and post.get("bot_id")) and app == data.get("api_app_id")


def _edited_after_s(post: Mapping[str, Any]) -> float:
    try:
        return float(post["edited"]["ts"]) - float(post["ts"])
    except LookupError, TypeError, ValueError:
        return 0.0


def _written(post: Mapping[str, Any]) -> list[Any]:
    """Return the parts of a Slack post that its author wrote, without link previews."""
    attachments = [item for item in _mappings(post.get("attachments")) if "from_url" not in item]
    return [post.get("text"), post.get("blocks"), post.get("files"), attachments]


def _mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _mappings(value: Any) -> list[Mapping[str, Any]]:
    return [_mapping(item) for item in value] if isinstance(value, list) else []
