"""Conversations in the protocols of chat front ends: OpenAI's chat completions, and AG-UI.

Clients of both send the whole history with each request, and any replica of the gateway may get the next one. So these modules
keep nothing between requests: an answer carries the ids by which the next request finds its turn again.
"""
