"""With this folder on PYTHONPATH, each process adds a line to the file $COUNTED_IN for each sync of a file."""

import os


def counted(sync):
    def counting_sync(descriptor):
        with open(os.environ["COUNTED_IN"], "a") as lines:
            lines.write("sync\n")
        sync(descriptor)

    return counting_sync


if "COUNTED_IN" in os.environ:
    os.fsync, os.fdatasync = counted(os.fsync), counted(os.fdatasync)
