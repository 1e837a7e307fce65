"""Facts about providers and their models: names, addresses, prices, context windows, and the settings that each takes.

This package never calls a model, so it can be used to check plans.
"""
