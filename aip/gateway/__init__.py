"""The gateway: the ASGI app that serves a running platform over HTTP. Begin with `app.py`.

app                       assembles the routes and the authentication
rest                      the REST API `/v1` and the webhooks
mounts                    the protocols beside `/v1`: MCP, A2A, ACP, ANP, chat front ends and the model proxy
console, sign_on, static  the console's pages, and signing in to them
requests                  reads a request's caller, body and parameters, and builds responses
service, messages, chat   perform the platform's operations for one caller
access                    identifies the caller, and decides what the caller may see and submit
transport                 sockets, bodies, streams, errors and limits on load
lifecycle                 starts and stops the gateway, and restarts it with the platform
application_routes        provides the routes that a user's own ASGI application can mount
on_demand                 connects those routes to a platform at the first request
settings                  reads gateway.yaml
"""
