"""The data directory of a platform: its layout, its settings and its encryption. Begin with `stores`.

    stores      the declaration of each file and folder, with its format version
    settings    `Home`, which is the data directory; `aip.yaml`; the limits
    at_rest     reads and writes files that may be encrypted
    crypto      key pairs and sealed boxes

`backup_status.py` records the data directory's own backups.

The journal, through which state machines write to these files, is `aip/runtime/journal`.
"""
