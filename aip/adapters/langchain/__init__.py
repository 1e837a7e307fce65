"""The hooks into LangChain and LangGraph. Begin with `langchain_hooks.py` or `langgraph_hooks.py`."""
