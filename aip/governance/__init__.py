"""The governance layer: decides whether a call is allowed, stops agents, and proves what they did.

Begin with `policy/rules.py`. The guard that applies these decisions to each call is `aip/runtime/guard`.

    package         content
    policy          rules and Rego bundles, and their engines
    kill            kill orders, their levels and their leases
    effects         the gateway through which agents act on the outside world, and its connectors
    audit           the signed log; `audit_export` writes it for auditors
    notify          notifications to people about approvals and alarms
    projects        tenants, with their members, keys and quotas
"""
