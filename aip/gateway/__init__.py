"""The gateway: one ASGI app over a running platform, behind one authentication. Begin with `app.py`.

app               the routes behind the authentication
auth              the caller of a request: a key, a token or a certificate, a project and a role
signatures        the caller of a request that an agent signed with the key of its DID
rate_limits       how many requests a caller may send, and how many an unauthenticated client
routes            `/v1`: runs, agents, status, kill orders; openapi describes them
mount             the declaration of another protocol, and its checks; protocols has all that are served
mcp               MCP over HTTP; a2a, acp and anp those protocols
model_proxy       the vendors' APIs for keys with a budget; proxy_http is their HTTP side, also for `aip guard`
replicas          requests that only one replica can answer
service           the platform, restricted to one project
messages          the broker, for one caller; chat their conversations
untrusted_plan    what a plan that came over HTTP may use
problem           errors as problem+json
listen            the sockets of a replica
opening           opens and closes it, and opens it again with the platform
application_routes  the routes that an application mounts; on_demand joins a platform for them
settings          gateway.yaml
"""
