"""The gateway: the ASGI app that serves a running platform over HTTP. Begin with `app.py`.

module               purpose
app                  assembles the routes and the authentication
auth                 identifies the caller, project and role by a key, a token or a certificate
signatures           authenticates requests that an agent signed with the key of its DID (decentralized identifier)
rate_limits          limits the request rates of callers and of unauthenticated clients
routes, openapi      serve and document the REST API `/v1`: runs, agents, status and kill orders
mount, protocols     declare the protocols that are served beside `/v1`, and check their requests
mcp, a2a, acp, anp   serve the agent protocols of those names
model_proxy          proxies model vendors' APIs for access keys that have a budget
proxy_http           handles the HTTP requests of the model proxy and of `aip guard`
replicas             forwards a request to the gateway replica that holds its session
service              performs platform operations within the caller's project
messages, chat       give one caller access to their messages and conversations
untrusted_plan       restricts what an uploaded plan may use
problem              formats errors as problem+json
listen               opens a replica's listening sockets
lifecycle            starts and stops the gateway, and restarts it with the platform
application_routes   provides the routes that a user's own ASGI application can mount
on_demand            connects those routes to a platform at the first request
settings             reads gateway.yaml
"""
