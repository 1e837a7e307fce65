"""The checks of `scripts/acceptance`. `main.py` runs them as the user of `user.py`."""
