"""The gateway: one ASGI app over a running platform, behind one authentication. Begin with `app.py`.

app               the routes behind the authentication
auth              identifies the caller, project and role by a key, a token or a certificate
signatures        authenticates requests that an agent signed with the key of its DID
rate_limits       rate limits for callers and for unauthenticated clients
routes            `/v1`: runs, agents, status, kill orders; openapi describes them
mount             declares and checks a mounted protocol; protocols lists the mounts
mcp               MCP over HTTP; a2a, acp and anp serve the protocols of those names
model_proxy       the vendors' APIs for keys with a budget; proxy_http is their HTTP side, also for `aip guard`
replicas          requests that only one replica can answer
service           the platform, restricted to one project
messages          the broker, restricted to one caller; chat has the caller's conversations
untrusted_plan    what a plan that came over HTTP may use
problem           errors as problem+json
listen            the sockets of a replica
opening           opens and closes the gateway, and reopens it when the platform restarts
application_routes  the routes that an application mounts; on_demand joins a platform for them
settings          gateway.yaml
"""
