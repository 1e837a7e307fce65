"""A crewAI program with one tool. It knows nothing of AIP."""

import sys

from crewai import LLM, Agent, Crew, Task
from crewai.tools import tool


@tool
def order(number: str) -> str:
    """Look up an order."""
    return f"{number} has left the depot"


vendor, model = sys.argv[1:]
for stream in (False, True):
    llm = LLM(model=f"{vendor}/{model}", stream=stream)
    clerk = Agent(role="Clerk", goal="Find orders", backstory="Knows the depot.", llm=llm, tools=[order])
    task = Task(description="Where is A17?", expected_output="One word", agent=clerk)
    print("answer:", Crew(agents=[clerk], tasks=[task]).kickoff().raw)
