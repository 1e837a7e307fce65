"""The checkpoint shard: states of agents, recorded steps, and canaries."""
