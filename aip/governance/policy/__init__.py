"""Policies: rules files, Rego bundles, and the engines that evaluate them. Begin with `rules.py`."""
