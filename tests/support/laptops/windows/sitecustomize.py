"""Takes from Python on Linux what Windows lacks. Put this folder into ``PYTHONPATH``.

The calls that only Windows has run under Wine alone. So ``flock`` stands in for ``LockFileEx`` here.
"""

import _socket
import fcntl
import os
import select
import signal
import sys
import time
import types
from importlib import import_module

del _socket.socketpair  # Python then binds, connects and accepts on loopback
sys.modules.pop("socket", None)
socket = import_module("socket")
shutil = import_module("shutil")
subprocess = import_module("subprocess")
for chooses_by_system in ("asyncio", "trio"):
    import_module(chooses_by_system)

sys.modules.update(dict.fromkeys(["grp", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty"]))
sys.modules["fcntl"] = types.ModuleType("fcntl")
vars(sys.modules["fcntl"]).update(flock=fcntl.flock, LOCK_EX=fcntl.LOCK_EX, LOCK_UN=fcntl.LOCK_UN)
for module, names in {
    os: """O_CLOEXEC O_NOCTTY O_NONBLOCK O_DIRECTORY chown execve fchmod fdatasync fork forkpty getloadavg getrandom
        killpg memfd_create mkfifo posix_spawn pread pwrite register_at_fork sched_getaffinity setsid
        sysconf uname waitid""",
    select: "poll",
    signal: """SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGUSR1 SIGUSR2 SIGWINCH alarm
        pthread_kill pthread_sigmask setitimer""",
    socket: "AF_UNIX MSG_DONTWAIT SOCK_CLOEXEC SOCK_NONBLOCK SO_REUSEPORT TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME clock_gettime clock_gettime_ns pthread_getcpuclockid tzset",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # that of Linux calls sched_getaffinity
shutil._rmtree_impl = shutil._rmtree_unsafe  # that of Linux needs O_NONBLOCK
subprocess._USE_POSIX_SPAWN = subprocess._CAN_USE_PIDFD_OPEN = False
subprocess.Popen.kill = lambda process: process.send_signal(signal.Signals.SIGKILL)


def add_audit_hook(hook, add=sys.addaudithook):
    """Add a hook that gets no event for an accepted socket."""

    def audit(event, arguments):
        if event != "socket.__new__" or sys._getframe(2).f_code.co_name != "accept":
            hook(event, arguments)

    audit.__code__ = audit.__code__.replace(co_filename="<Windows>")  # or a simulation takes it for code of the user
    add(audit)


sys.addaudithook = add_audit_hook
