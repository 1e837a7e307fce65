"""Notifications to people: their settings, their queue and their senders."""
