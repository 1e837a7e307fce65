"""Reads what earlier releases have stored. Begin with `class_paths.py`."""
