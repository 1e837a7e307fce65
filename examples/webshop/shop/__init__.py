"""A small web shop with a support agent."""
