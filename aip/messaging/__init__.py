"""Messages that AIP has promised to deliver: `states.py` has their states, `messages.py` their limits, `delivery.py` sends them,
`updates.py` tells of them, `chats.py` has those that are turns of conversations, and `views.py` has the form in which
clients see them."""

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
