"""Durable messages, such as the turns of a chat, whose delivery AIP guarantees. The broker process stores them.

Begin with `states.py`, which defines their states. `messages.py` stores them, `delivery.py` sends them, and `approvals.py` and
`timers.py` hold waiting messages. `chats.py` stores conversations, and `views.py` formats messages for clients.
"""

from ..runtime.new_message import NewMessage
from .content import addressed, joined
from .delivery import Delivery
from .message_limits import Ahead, QueueFull
from .messages import Messages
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
