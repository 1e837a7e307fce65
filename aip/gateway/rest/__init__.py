"""The REST API `/v1` and the webhooks, with a module of routes for each resource. Begin with `routes.py`."""
