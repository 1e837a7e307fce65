"""Runs agents in an image (`image: NAME@sha256:…`), with the same guest and parent as a sandbox, but in a podman container.

    cell ─ spec, lifeline ─→ monitor ─┬─→ pause process: PID 1 of the container; it exits with the monitor
                                      └─→ podman run ─→ conmon ─→ python3 of the image: `entrypoint.py`, then `guest.py`

An image is a file system with programs that an agent may run, so its limits differ from those of `confinement.py`, where no
process can start another. `podman.py` sets the limits, `seccomp.py` lists the allowed system calls, and `monitor.py` checks the
container from outside before the agent's code is loaded. If podman fails to enforce a limit, the container is stopped.

**A container dies with its cell.** podman leaves conmon behind, which outlives all other processes, and has no option to
prevent that. But the kernel kills a pid namespace when its first process exits, and that process is ours (`pause.py`). A pipe
ties it to the monitor, and another ties the monitor to the cell, so killing any of them kills the container's processes. conmon
removes podman's record of the container; if conmon was killed too, the next process that needs an image removes it
(`podman.remove_leftovers`).

**AIP never downloads an image.** A plan that names a missing image is refused, because a registry address in an untrusted plan
must not make this machine contact that registry.
"""
