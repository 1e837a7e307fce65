"""Executes plans: the process that performs a run, and the files that it leaves on disk.

run        the process of a run
attempts   its calls of agents and of other plans
values     its inputs and results, in the journal or as artifacts
sub_run    runs that a run starts for its tasks
people     on whose behalf a run's messages are sent, and who may approve or deny its gates
budget     what agents of a run may spend, across processes
history    how long earlier runs took
"""
