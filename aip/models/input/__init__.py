"""The input of a model: a chat's history, its tools, and the part of both that fits its context window.

`LLMAgent`, the adapters and the broker's chats all use this package.
"""
