"""Builds seccomp filters, without I/O: classic BPF for sandboxed processes and commands, and an OCI profile for containers.

**A sandboxed process** runs under a table of system calls:

    system call                                          result
    any call of another architecture, or of x32          the process is killed
    calls in `fatal` (useful only for escaping)          the process is killed
    calls in `allowed`                                   allowed
    `clone` of a thread; `clone3`                        allowed; `clone3` gets ENOSYS, so that libc falls back to `clone`
    `socketpair(AF_UNIX)`                                allowed: event loops need it, and it reaches nothing outside
    `prctl`, `ioctl`                                     allowed for the harmless requests in `PRCTL` and `IOCTL`
    `tgkill`, `prlimit64` of the process itself          allowed
    any other call or argument                           EPERM (`socket`, `connect`, `execve`, `fork`, `kill`, future calls)

A filter compares all 64 bits of an argument, or only the low 32 if the kernel ignores the rest. It never follows a pointer,
since the memory could change after the check. A filter stays for the life of the process and its threads, and cannot be
removed. Source: Linux `Documentation/userspace-api/seccomp_filter.rst`, `include/uapi/linux/seccomp.h`.

**A container** may also start processes, send signals among them, and open Unix, IPv4 and IPv6 sockets. These sockets are safe,
because the container has no network. AF_VSOCK is refused, because it would lead from a virtual machine to its host. podman's
default profile is more permissive: it allows new namespaces, mounts and kernel keyrings, in order to support nested containers,
which agents do not need.

**A workspace command** may make the same system calls as a container, except those in `_WITH_A_CGROUP`. They are unsafe without
a control group. A command's filter is BPF. An unlisted call gets ENOSYS, so that a program falls back to an older call.
"""

from __future__ import annotations

import errno
import json
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

# System calls by number -------------------------------------------------------------------------------------------------


# The tables below list system calls as `name=X86_64_NUMBER/AARCH64_NUMBER`, with `-` where an architecture lacks the call.
# Source: `asm/unistd_64.h` and `asm-generic/unistd.h` of Linux 6.1; the numbers never change.
X86_64 = "x86_64"
AARCH64 = "aarch64"
MACHINES = (X86_64, AARCH64)
_ALLOWED = """
read=0/63 write=1/64 close=3/57 fstat=5/80 newfstatat=262/79 stat=4/- lstat=6/- statx=332/291 poll=7/-
ppoll=271/73 lseek=8/62 mmap=9/222 mprotect=10/226 munmap=11/215 brk=12/214 mremap=25/216 madvise=28/233
msync=26/227 mincore=27/232 rt_sigaction=13/134 rt_sigprocmask=14/135 rt_sigreturn=15/139
rt_sigpending=127/136 rt_sigsuspend=130/133 rt_sigtimedwait=128/137 sigaltstack=131/132 pause=34/-
pread64=17/67 pwrite64=18/68 readv=19/65 writev=20/66 preadv=295/69 pwritev=296/70 preadv2=327/286
pwritev2=328/287 access=21/- faccessat=269/48 faccessat2=439/439 pipe=22/- pipe2=293/59 select=23/-
pselect6=270/72 sched_yield=24/124 sched_getaffinity=204/123 sched_getparam=143/121
sched_getscheduler=145/120 sched_get_priority_max=146/125 sched_get_priority_min=147/126 getpriority=140/141
dup=32/23 dup2=33/- dup3=292/24 nanosleep=35/101 clock_nanosleep=230/115 clock_gettime=228/113
clock_getres=229/114 gettimeofday=96/169 time=201/- times=100/153 getitimer=36/102 setitimer=38/103
alarm=37/- timerfd_create=283/85 timerfd_settime=286/86 timerfd_gettime=287/87 getpid=39/172 gettid=186/178
getppid=110/173 getuid=102/174 geteuid=107/175 getgid=104/176 getegid=108/177 getgroups=115/158
getresuid=118/148 getresgid=120/150 getpgrp=111/- getpgid=121/155 getsid=124/156 uname=63/160 fcntl=72/25
flock=73/32 fsync=74/82 fdatasync=75/83 truncate=76/45 ftruncate=77/46 getdents=78/- getdents64=217/61
getcwd=79/17 chdir=80/49 fchdir=81/50 rename=82/- renameat=264/38 renameat2=316/276 mkdir=83/-
mkdirat=258/34 rmdir=84/- creat=85/- open=2/- openat=257/56 openat2=437/437 link=86/- linkat=265/37
unlink=87/- unlinkat=263/35 symlink=88/- symlinkat=266/36 readlink=89/- readlinkat=267/78 chmod=90/-
fchmod=91/52 fchmodat=268/53 umask=95/166 utime=132/- utimes=235/- utimensat=280/88 futimesat=261/-
getrusage=98/165 getrlimit=97/163 sysinfo=99/179 statfs=137/43 fstatfs=138/44 arch_prctl=158/-
set_tid_address=218/96 set_robust_list=273/99 get_robust_list=274/100 futex=202/98 futex_waitv=449/449
exit=60/93 exit_group=231/94 wait4=61/260 waitid=247/95 epoll_create=213/- epoll_create1=291/20
epoll_ctl=233/21 epoll_wait=232/- epoll_pwait=281/22 epoll_pwait2=441/441 eventfd=284/- eventfd2=290/19
rseq=334/293 membarrier=324/283 getrandom=318/278 getcpu=309/168 sendfile=40/71 copy_file_range=326/285
splice=275/76 fallocate=285/47 fadvise64=221/223 sync_file_range=277/84 restart_syscall=219/128
close_range=436/436 get_mempolicy=239/236 sendto=44/206 recvfrom=45/207 sendmsg=46/211 recvmsg=47/212
shutdown=48/210 getsockopt=55/209 getsockname=51/204 getpeername=52/205
"""
_CONDITIONAL = """
clone=56/220 clone3=435/435 socketpair=53/199 prctl=157/167 ioctl=16/29 tgkill=234/131 prlimit64=302/261
"""
_FATAL = """
ptrace=101/117 process_vm_readv=310/270 process_vm_writev=311/271 kcmp=312/272 mount=165/40 umount2=166/39
pivot_root=155/41 chroot=161/51 fsopen=430/430 fsconfig=431/431 fsmount=432/432 fspick=433/433
open_tree=428/428 move_mount=429/429 mount_setattr=442/442 unshare=272/97 setns=308/268 bpf=321/280
perf_event_open=298/241 userfaultfd=323/282 keyctl=250/219 add_key=248/217 request_key=249/218
kexec_load=246/104 kexec_file_load=320/294 reboot=169/142 swapon=167/224 swapoff=168/225 init_module=175/105
finit_module=313/273 delete_module=176/106 create_module=174/- io_uring_setup=425/425 io_uring_enter=426/426
io_uring_register=427/427 open_by_handle_at=304/265 name_to_handle_at=303/264 acct=163/89 quotactl=179/60
settimeofday=164/170 clock_settime=227/112 clock_adjtime=305/266 adjtimex=159/171 sethostname=170/161
setdomainname=171/162 iopl=172/- ioperm=173/- syslog=103/116 setuid=105/146 setgid=106/144 setreuid=113/145
setregid=114/143 setresuid=117/147 setresgid=119/149 setgroups=116/159 setfsuid=122/151 setfsgid=123/152
capset=126/91 personality=135/92 modify_ldt=154/- pidfd_open=434/434 pidfd_getfd=438/438
pidfd_send_signal=424/424 process_madvise=440/440 lookup_dcookie=212/18 vhangup=153/58 nfsservctl=180/42
fanotify_init=300/262
"""
# The system calls that programs need in addition to `_ALLOWED`.
_PROGRAMS = """
execve=59/221 execveat=322/281 fork=57/- vfork=58/- kill=62/129 tkill=200/130 tgkill=234/131 setpgid=109/154
setsid=112/157 sched_setaffinity=203/122 sched_setparam=142/118 sched_setscheduler=144/119 setpriority=141/140
prctl=157/167 prlimit64=302/261 setrlimit=160/164 bind=49/200 connect=42/203 listen=50/201 accept=43/202
accept4=288/242 socketpair=53/199 setsockopt=54/208 sendmmsg=307/269 recvmmsg=299/243 pidfd_open=434/434
pidfd_send_signal=424/424 signalfd=282/- signalfd4=289/74 timer_create=222/107 timer_settime=223/110
timer_gettime=224/108 timer_getoverrun=225/109 timer_delete=226/111 inotify_init=253/- inotify_init1=294/26
inotify_add_watch=254/27 inotify_rm_watch=255/28 mlock=149/228 mlock2=325/284 mlockall=151/230 munlock=150/229
munlockall=152/231 chown=92/- fchown=93/55 lchown=94/- fchownat=260/54 mknod=133/- mknodat=259/33
fchmodat2=452/452 getxattr=191/8 lgetxattr=192/9 fgetxattr=193/10 listxattr=194/11 llistxattr=195/12
flistxattr=196/13 removexattr=197/14 lremovexattr=198/15 fremovexattr=199/16 tee=276/77 vmsplice=278/75
readahead=187/213 sched_rr_get_interval=148/127 sched_getattr=315/275 sched_setattr=314/274 set_mempolicy=238/237
mbind=237/235 ioprio_get=252/31 ioprio_set=251/30 capget=125/90
"""
# These system calls use the host's disks or memory in ways that escape the per-process limits. They are allowed only in
# containers, because a container's control group counts that use.
_WITH_A_CGROUP = """
memfd_create sync syncfs shmget shmat shmdt shmctl semget semop semctl semtimedop msgget msgsnd msgrcv msgctl mq_open
mq_unlink mq_timedsend mq_timedreceive mq_notify mq_getsetattr
""".split()  # noqa: SIM905 - a table is easier to read than a list of strings
_SETS_ATTRIBUTES = "setxattr=188/5 lsetxattr=189/6 fsetxattr=190/7"
_SOCKET = "socket=41/198"


def _numbers(table: str, machine: str) -> dict[str, int]:
    column = MACHINES.index(machine)
    by_name = {}
    for item in table.split():
        name, _, numbers = item.partition("=")
        number = numbers.split("/")[column]
        if number != "-":
            by_name[name] = int(number)
    return by_name


def allowed(machine: str) -> dict[str, int]:
    return _numbers(_ALLOWED, machine)


def conditional(machine: str) -> dict[str, int]:
    return _numbers(_CONDITIONAL, machine)


def fatal(machine: str) -> dict[str, int]:
    return _numbers(_FATAL, machine)


# The filter of a sandboxed process --------------------------------------------------------------------------------------


KILL = 0x8000_0000
ALLOW = 0x7FFF_0000
ERRNO = 0x0005_0000
REFUSE = ERRNO | errno.EPERM
UNKNOWN = ERRNO | errno.ENOSYS
UNSUPPORTED = ERRNO | errno.EOPNOTSUPP
INSTRUCTIONS_MAX = 4_096  # BPF_MAXINSNS of the kernel.
_ARCHITECTURES = {X86_64: 0xC000_003E, AARCH64: 0xC000_00B7}
_X32_BIT = 0x4000_0000
# Offsets in `struct seccomp_data`. x86_64 and aarch64 are little-endian, so the low 32 bits of an argument come first.
_NUMBER, _ARCHITECTURE, _ARGUMENTS = 0, 4, 16
_LOAD = 0x20  # BPF_LD | BPF_W | BPF_ABS
_EQUAL = 0x15  # BPF_JMP | BPF_JEQ | BPF_K
_AT_LEAST = 0x35  # BPF_JMP | BPF_JGE | BPF_K
_ANY_BIT = 0x45  # BPF_JMP | BPF_JSET | BPF_K
_RETURN = 0x06  # BPF_RET | BPF_K
CLONE_THREAD = 0x0001_0000
# The flags for new namespaces, which are refused because a thread in its own namespace could have different rights.
CLONE_NEW = 0x0002_0000 | 0x0200_0000 | 0x0400_0000 | 0x0800_0000 | 0x1000_0000 | 0x2000_0000 | 0x4000_0000
AF_UNIX = 1
# The allowed `prctl` requests: PR_GET_PDEATHSIG, PR_GET_DUMPABLE, PR_SET_NAME, PR_GET_NAME, PR_GET_SECCOMP, PR_GET_TIMERSLACK,
# PR_GET_NO_NEW_PRIVS, PR_SET_VMA (names for memory areas). PR_SET_PDEATHSIG is refused, since it would let the process outlive
# its launcher.
PRCTL = (2, 3, 15, 16, 21, 30, 39, 0x53564D41)
# TCGETS and TIOCGWINSZ (isatty, terminal size), FIONREAD, FIONBIO, FIONCLEX, FIOCLEX. TIOCSTI is refused, since it injects
# terminal input.
IOCTL = (0x5401, 0x5413, 0x541B, 0x5421, 0x5450, 0x5451)
FAMILIES = (1, 2, 10)  # AF_UNIX, AF_INET, AF_INET6.
_TIOCSTI, _TIOCLINUX = 0x5412, 0x541C  # These requests can inject input into a terminal.
Instruction = tuple[int, int, int, int]  # code, jump if true, jump if false, operand


def compiled(machine: str, own_pid: int) -> list[Instruction]:
    """Return the filter for a sandboxed process whose own pid is `own_pid`. Raises `KeyError` for an unknown architecture."""
    judged = {number: list(_judgement(name, own_pid)) for name, number in conditional(machine).items()}
    return _program(machine, judged, ((allowed(machine), ALLOW), (fatal(machine), KILL)), REFUSE)


def compiled_for_programs(machine: str) -> list[Instruction]:
    """Return the filter for the commands of a workspace."""
    numbers = conditional(machine) | _numbers(_SOCKET, machine)
    judged = {
        numbers["clone"]: [(_LOAD, 0, 0, _ARGUMENTS), (_ANY_BIT, 0, 1, CLONE_NEW), *_answers(REFUSE, ALLOW)],
        numbers["ioctl"]: list(_one_of(1, (_TIOCSTI, _TIOCLINUX), REFUSE, ALLOW)),
        numbers["socket"]: list(_one_of(0, FAMILIES)),
        # Allow only pid 0 (the caller), or a command could change the limits of its supervisor, which may have the same uid.
        numbers["prlimit64"]: list(_one_of(0, (0,))),
    }
    answers = (
        (allowed(machine) | _numbers(_PROGRAMS, machine), ALLOW),
        (_numbers(_SETS_ATTRIBUTES, machine), UNSUPPORTED),  # Workspaces store no extended attributes.
        (fatal(machine), REFUSE),
    )
    return _program(machine, judged, answers, UNKNOWN)


def _program(
    machine: str,
    judged: Mapping[int, Sequence[Instruction]],
    answers: Sequence[tuple[Mapping[str, int], int]],
    otherwise: int,
) -> list[Instruction]:
    """Assemble a BPF program that decides each system call.

    `judged` maps a system call's number to instructions that check the call's arguments. Other calls are looked up in
    `answers`, a list of (table of calls, action) pairs. The first match wins. An unlisted call gets the action `otherwise`.
    """
    program: list[Instruction] = [
        (_LOAD, 0, 0, _ARCHITECTURE),
        (_EQUAL, 1, 0, _ARCHITECTURES[machine]),
        (_RETURN, 0, 0, KILL),
        (_LOAD, 0, 0, _NUMBER),
    ]
    if machine == X86_64:
        program += [(_AT_LEAST, 0, 1, _X32_BIT), (_RETURN, 0, 0, KILL)]
    for number, body in judged.items():
        program += [(_EQUAL, 0, len(body), number), *body]
    for numbers, answer in answers:
        for number in numbers.values():
            program += [(_EQUAL, 0, 1, number), (_RETURN, 0, 0, answer)]
    program.append((_RETURN, 0, 0, otherwise))
    assert len(program) <= INSTRUCTIONS_MAX, "a filter of this size is not taken by the kernel"
    return program


def packed(program: Sequence[Instruction]) -> bytes:
    """Encode the program as an array of `struct sock_filter`."""
    return b"".join(struct.pack("=HBBI", *instruction) for instruction in program)


def _judgement(name: str, own_pid: int) -> Iterator[Instruction]:
    """Yield the instructions that decide one system call by its arguments. Every path through them returns an action."""
    if name == "clone":
        yield (_LOAD, 0, 0, _ARGUMENTS)
        yield (_ANY_BIT, 0, 2, CLONE_THREAD)
        yield (_ANY_BIT, 1, 0, CLONE_NEW)
        yield (_RETURN, 0, 0, ALLOW)
        yield (_RETURN, 0, 0, REFUSE)
    elif name == "clone3":
        # The flags of `clone3` are behind a pointer, which a filter cannot follow.
        yield (_RETURN, 0, 0, UNKNOWN)
    elif name == "socketpair":
        yield from _one_of(0, (AF_UNIX,))
    elif name == "prctl":
        yield from _one_of(0, PRCTL)
    elif name == "ioctl":
        yield from _one_of(1, IOCTL)
    elif name == "tgkill":
        yield from _one_of(0, (own_pid,))
    elif name == "prlimit64":
        yield from _one_of(0, (0, own_pid))
    else:
        raise KeyError(name)


def _one_of(
    argument: int, values: Sequence[int], then: int = ALLOW, otherwise: int = REFUSE
) -> Iterator[Instruction]:
    """Yield instructions that return `then` if a 32-bit argument is one of `values`, and `otherwise` if not."""
    yield (_LOAD, 0, 0, _ARGUMENTS + 8 * argument)
    for left, value in zip(range(len(values) - 1, -1, -1), values, strict=True):
        yield (_EQUAL, left + 1, 0, value)
    yield from _answers(otherwise, then)


def _answers(*answers: int) -> list[Instruction]:
    return [(_RETURN, 0, 0, answer) for answer in answers]


# The profile of a container ---------------------------------------------------------------------------------------------


_SCMP_ARCHITECTURES = {X86_64: "SCMP_ARCH_X86_64", AARCH64: "SCMP_ARCH_AARCH64"}


def container_profile(machine: str) -> bytes:
    """Return a container's OCI seccomp profile (`linux.seccomp`). Raises `KeyError` for an unknown architecture."""
    rules: list[dict[str, Any]] = [
        _rule(
            sorted(
                {*allowed(machine), *_numbers(f"{_PROGRAMS} {_SETS_ATTRIBUTES}", machine), *_WITH_A_CGROUP}
            )
        ),
        _rule(["clone"], _argument(0, "SCMP_CMP_MASKED_EQ", CLONE_NEW, 0)),
        *(
            _rule(["ioctl"], _argument(1, "SCMP_CMP_MASKED_EQ", mask, bits))
            for mask, bits in _patterns_except(_TIOCSTI, _TIOCLINUX)
        ),
        *(_rule(["socket"], _argument(0, "SCMP_CMP_EQ", family)) for family in FAMILIES),
        # A filter cannot follow the pointer to the flags of `clone3`, so return ENOSYS, and libc falls back to `clone`.
        {"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.ENOSYS},
    ]
    return json.dumps(
        {
            "defaultAction": "SCMP_ACT_ERRNO",
            "defaultErrnoRet": errno.EPERM,
            "architectures": [_SCMP_ARCHITECTURES[machine]],
            "syscalls": rules,
        }
    ).encode()


def _patterns_except(first: int, second: int) -> Iterator[tuple[int, int]]:
    """Yield (mask, bits) pairs that together match every 32-bit value except `first` and `second`.

    Two "not equal" conditions (`SCMP_CMP_NE`) would not work. runc turns conditions on the same argument into separate rules
    (`matchCall` in libcontainer/seccomp). Every value would pass at least one of the two rules. Masks also ignore the upper 32
    bits, just as the kernel does for an `ioctl` request.
    """
    differing = first ^ second
    for bit in (1 << place for place in range(32)):
        if not bit & differing:
            yield bit, ~first & bit
    for bits in range(differing + 1):
        if not bits & ~differing and bits not in (first & differing, second & differing):
            yield differing, bits


def _rule(names: list[str], *arguments: dict[str, Any]) -> dict[str, Any]:
    return {"names": names, "action": "SCMP_ACT_ALLOW", "args": list(arguments)}


def _argument(index: int, compared: str, value: int, masked: int = 0) -> dict[str, Any]:
    return {"index": index, "op": compared, "value": value, "valueTwo": masked}
