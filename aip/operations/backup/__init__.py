"""Backs up and restores the data directory of a running or stopped platform (semantics H1 to H3).

    contents.py    which files belong in a backup
    snapshot.py    reads them as they were at one instant, while their writers continue
    own_files.py   captures the files and databases that agents write
    archive.py     the format of the file
    encryption.py  encrypts the file
    create.py      `aip backup`
    restore.py     `aip restore`
    report.py      the result of a backup or a restore
    newer_log.py   decides from the original platform's audit log what to do with restored work
    settle.py      `aip restored settle`, which applies those decisions
    drill.py       `aip restore --drill`

A restored data directory is in the state that `kill -9` of all processes would have left at the instant of the backup. So a
restore needs no knowledge of journals or their order: the next start recovers as after any crash, and holds the unfinished work
(`aip/runtime/guard/restore_record.py`).
"""
