"""The measurements of `scripts/bench`. `main.py` chooses among them, and prints their rows.

Benchmarks outside this repository import this package with `PYTHONPATH=scripts`, through the link `scripts/bench_rows`.
"""
