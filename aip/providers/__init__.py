"""Providers of models: their names, prices and context windows."""
