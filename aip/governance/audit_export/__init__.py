"""Exports of the audit log for auditors: CSV, OCSF, proofs of entries and compliance reports."""
