"""The checks of the guard that need a platform: its policy, and the sender of a message."""
