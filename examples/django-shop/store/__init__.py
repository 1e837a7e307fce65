"""A Django application with a support agent."""
