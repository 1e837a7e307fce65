"""The names of the events that GitHub, Slack and Stripe send. They are used to check plans, never to drop an event.

`issues:opened,closed` stands for `issues.opened` and `issues.closed`. The lists follow the senders' packages `@octokit/webhooks`,
`@slack/types` and `stripe`, of 2025 and 2026.
"""

from __future__ import annotations

from functools import cache

_TABLES = {
    "github": """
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
    """,
    "slack": """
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
    """,
    "stripe": """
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
    """,
}
# Event names with these prefixes are not checked: users invent such names, or (for Stripe's `v1.` and `v2.`) AIP has no list.
OPEN_ENDED = {"github": ("repository_dispatch.",), "slack": ("/",), "stripe": ("v1.", "v2.")}


@cache
def names_of(sender: str) -> frozenset[str]:
    """Return the event names of a sender. For GitHub and Slack, a bare type such as `issues` is also a name."""
    names: set[str] = set()
    for row in _TABLES[sender].split():
        first, _, seconds = row.partition(":")
        names.update(f"{first}.{second}" for second in seconds.split(",") if second)
        if sender != "stripe":
            names.add(first)
    return frozenset(names)
