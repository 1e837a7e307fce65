"""A LangChain program with one tool, whose `.env` file overrides its environment. It knows nothing of AIP."""

import sys

from dotenv import load_dotenv
from langchain.agents import create_agent
from langchain.chat_models import init_chat_model


def order(number: str) -> str:
    """Look up an order."""
    return f"{number} has left the depot"


load_dotenv(".env", override=True)
vendor, model = sys.argv[1:]
for stream in (False, True):
    agent = create_agent(init_chat_model(f"{vendor}:{model}", streaming=stream), [order])
    print("answer:", agent.invoke({"messages": "Where is A17?"})["messages"][-1].text)
