"""The registry: types of agents, running agents, and their reputation."""
