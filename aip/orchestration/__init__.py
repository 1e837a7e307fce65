"""The orchestration layer: plans, and the state machine that runs them. Begin with `plan.py`, then `machine`.

parse                    turns the YAML of a plan into the values of `plan.py`
expressions              the expressions of plans and rules
machine                  the state machine of a run
views                    a run's status, tasks and drawing
budget.py, breaker.py    budgets and circuit breakers
planner                  makes a plan from a goal
stored_runs              reads runs and transcripts from their files
rehearsals               compares recorded turns with those of changed code
"""
