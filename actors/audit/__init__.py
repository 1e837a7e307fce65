"""The process of the audit log."""
