"""Runs agents in a podman container (`image: NAME@sha256:…`), with the same `guest.py` and `sandbox.py` as a plain sandbox.

    cell ─ spec on a pipe ─→ monitor ─┬─→ pause process: PID 1 of the container; it exits with the monitor
                                      └─→ podman run ─→ conmon ─→ python3 of the image: `entrypoint.py`, then `guest.py`

An image is a file system with programs that an agent may run, so its limits differ from those of `confinement.py`, where no
process can start another. `podman.py` sets the limits, `seccomp.py` lists the allowed system calls, and `monitor.py` checks the
container from outside before the agent's code is loaded. If podman fails to enforce a limit, the container is stopped.

**A container dies with its cell.** podman's helper process, conmon, outlives its parents, and no option prevents that. But the
kernel kills a pid namespace when its first process exits, so AIP supplies that first process (`pause.py`). One pipe connects
the pause process to the monitor, and another connects the monitor to the cell. Killing any of the three therefore kills the
container's processes. conmon removes podman's record of the container. If conmon was killed too, the next process that needs an
image removes the record (`podman.remove_leftovers`).

**AIP never downloads an image.** A plan that names a missing image is refused, because a registry address in an untrusted plan
must not make this machine contact that registry.
"""
