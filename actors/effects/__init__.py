"""The process of the effect gateway."""
