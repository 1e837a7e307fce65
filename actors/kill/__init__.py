"""The kill switch: its process, enforcement, and reports."""
