"""Conversations in the protocols of chat front ends: OpenAI's chat completions, and AG-UI.

Clients of both protocols send the full history with each request, and any gateway replica may receive the next request. So
these modules are stateless: each answer carries the ids with which the next request finds its turn again.
"""
