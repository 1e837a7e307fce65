"""Conversations in the protocols of chat front ends: OpenAI's chat completions, AG-UI, and that of Vercel's AI SDK.

Their clients send the full history with each request, and any gateway replica may receive the next request. So
these modules are stateless: each answer carries the ids with which the next request finds its turn again.
"""
