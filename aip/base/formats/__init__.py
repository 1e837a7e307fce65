"""Formats of values and files: amounts, JSON, schemas, patterns, templates and text."""
