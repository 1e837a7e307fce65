"""Facts about providers and their models: names, addresses, prices, context windows, and the settings that each takes.

This package calls no model, so plans are checked with it.
"""
