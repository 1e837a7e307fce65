"""The names that the architecture guide's snippets need: `agent`, `capabilities` and `plan`, and for several nodes `MyAgent`.

`run.py` puts these names before a snippet, which it takes out of README.md unchanged.
"""

import aip


class Reader(aip.Agent):
    """Counts words."""

    @aip.capability("text.count")
    def count(self, text: str) -> int:
        """The number of words in a text."""
        return len(text.split())


class MyAgent(aip.Agent):
    """Greets people."""

    @aip.capability
    def greet(self, name: str) -> str:
        """Say hello to somebody."""
        return f"hello, {name}"


agent = Reader
capabilities = ["text.count"]
plan = {
    "tasks": {
        "title": {"capability": "text.count", "with": {"text": "Agent Infrastructure Platform"}},
        "body": {"capability": "text.count", "with": {"text": "every message takes the same road"}},
        "total": {
            "capability": "text.count",
            "with": {"text": "a ${{ tasks.title.output }} b ${{ tasks.body.output }}"},
        },
    },
}
