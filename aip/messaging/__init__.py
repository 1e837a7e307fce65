"""Durable messages: those that AIP has promised to deliver, such as the turns of a chat. The broker's process keeps them.

Begin with `states.py`, which has their states. `messages.py` stores them, `delivery.py` sends them, and `approvals.py` and
`timers.py` hold those that wait. `chats.py` has the conversations, and `views.py` the form in which clients see a message.
"""

from ..runtime.new_message import NewMessage
from .content import addressed, joined
from .delivery import Delivery
from .messages import Ahead, Messages, QueueFull
from .states import ENDED, NEXT, Message, State
from .updates import Updates
from .webhooks import Webhook

__all__ = [
    "ENDED",
    "NEXT",
    "Ahead",
    "Delivery",
    "Message",
    "Messages",
    "NewMessage",
    "QueueFull",
    "State",
    "Updates",
    "Webhook",
    "addressed",
    "joined",
]
