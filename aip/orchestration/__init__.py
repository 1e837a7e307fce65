"""The orchestration layer: plans, and the state machine that runs them. Begin with `plan.py`, then `run.py`.

parse                    turns the YAML of a plan into the values of `plan.py`
run.py, run_*.py         the state machine of a run; `run_driver.py` connects it to its journal
budget.py, breaker.py    budgets and circuit breakers
planner                  makes a plan from a goal
stored_runs              reads runs and transcripts from their files
rehearsals               compares recorded turns with those of changed code
"""
