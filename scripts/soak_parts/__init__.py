"""The parts of `scripts/soak`.

load.py     the clients, and the check of their work
kills.py    which process is killed when
meter.py    reads disk, memory, open files and processor time
verdict.py  compares the last quarter with the second
plans/      the service, the plan of the runs, and their agent
"""
