"""Executes plans: the process that performs a run, and the files that it leaves on disk.

module     subject
run        the execution of one run
attempts   a run's calls of agents and of other plans
values     a run's inputs and results, stored in the journal or as artifacts
child_runs the child runs that a run starts for its tasks, with their specifications and budgets in `sub_run`
family     the requests with which a parent and its child let each other go on
people     the person for whom a run works, and the people who may decide its approval gates
budget     the limits on what a run's agents may spend, across processes
history    task durations from earlier runs
"""
