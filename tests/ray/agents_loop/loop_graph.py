"""The shop's support in LangGraph."""

from langgraph.prebuilt import create_react_agent

from aip.adapters import langgraph

support = langgraph.agent_of(create_react_agent, name="graph-support", tools=["shop"])
