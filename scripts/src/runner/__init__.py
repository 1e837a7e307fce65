"""The test runner of `scripts/test`. `parts.py` divides the tests into parts, and `main.py` runs these."""
