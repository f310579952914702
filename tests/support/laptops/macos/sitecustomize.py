"""Makes Python on Linux follow rules from the manuals of macOS. It shows no difference that is not written here.

Put this folder into ``PYTHONPATH``. ``kernel.sh`` adds the rules that need namespaces.
"""

import _socket
import ctypes  # before the system changes its name: on macOS it parses the version of the kernel
import errno
import os
import resource
import select
import signal
import socket
import stat
import sys
import sysconfig
import time
import types
from os import fstat  # a simulation replaces the functions in `os`
from select import EPOLLIN, EPOLLOUT, epoll

READ, WRITE, PROCESS = -1, -2, -5
ADD, DELETE, ONE_SHOT = 0x1, 0x2, 0x10
LARGEST_DATAGRAM = 9216  # net.inet.udp.maxdgram
LONGEST_SOCKET_PATH = 103
SOCKET_NAMES = """AF_NETLINK AF_PACKET IP_RECVERR MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK SO_DOMAIN SO_MARK SO_PEERCRED
    SO_PROTOCOL TCP_CORK TCP_DEFER_ACCEPT TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT"""
ONLY_ON_LINUX = {
    os: """O_DIRECT O_NOATIME O_PATH O_TMPFILE P_PIDFD SCHED_IDLE copy_file_range eventfd fdatasync getrandom getxattr
        listxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity sched_param
        sched_setaffinity sched_setscheduler setns setxattr splice unshare waitid""",
    resource: "RUSAGE_THREAD prlimit",
    select: "POLLRDHUP epoll",
    signal: "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: SOCKET_NAMES,
    _socket: SOCKET_NAMES,
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
TCP_INFO = socket.TCP_INFO
TCP_CLOSE = 7
SYS_PIDFD_OPEN = 434
system_call = ctypes.CDLL(None).syscall


def failure(number):
    return OSError(number, os.strerror(number))


class Kevent:
    def __init__(self, ident, filter=READ, flags=ADD, fflags=0, data=0, udata=0):  # noqa: A002 - as `select.kevent`
        self.ident = ident if isinstance(ident, int) else ident.fileno()
        self.filter = filter
        self.flags = flags
        self.fflags = fflags
        self.data = data
        self.udata = udata


class Kqueue:
    """kqueue(2) on epoll. A regular file is readable only before its end, and the null device is refused."""

    def __init__(self):
        self._epoll = epoll()
        self.fileno = self._epoll.fileno
        self._polled = {}  # events by descriptor and filter
        self._files = {}  # the same for regular files, which epoll refuses
        self._pidfds = {}  # descriptors by process id

    def close(self):
        self._epoll.close()
        while self._pidfds:
            os.close(self._pidfds.popitem()[1])

    def control(self, changes, most, timeout=None):
        for event in changes or ():
            if event.flags & DELETE:
                self._delete(event)
            else:
                self._add(event)
        ready = self._wait(timeout)[:most] if most else []
        for event in ready:
            if event.flags & ONE_SHOT:
                self._delete(event)
        return ready

    def _wait(self, timeout):
        ready = [one for one in self._files.values() if os.lseek(one.ident, 0, os.SEEK_CUR) != fstat(one.ident).st_size]
        for descriptor, mask in self._epoll.poll(0 if ready else timeout):
            for kind, opposite in (READ, EPOLLOUT), (WRITE, EPOLLIN):  # an error wakes both
                if mask != opposite and (descriptor, kind) in self._polled:
                    ready.append(self._polled[descriptor, kind])
        return ready

    def _key(self, event):
        if event.filter == PROCESS:
            return self._pidfds.get(event.ident), READ
        return event.ident, event.filter

    def _add(self, event):
        if event.filter == PROCESS:
            pidfd = system_call(*map(ctypes.c_long, (SYS_PIDFD_OPEN, event.ident, 0)))
            if pidfd < 0:
                raise failure(errno.ESRCH)
            self._pidfds[event.ident] = pidfd
        key = self._key(event)
        self._polled[key] = event
        try:
            self._register(key[0])
        except OSError:
            del self._polled[key]
            if not stat.S_ISREG(fstat(event.ident).st_mode):
                raise failure(errno.EINVAL) from None
            self._files[key] = event

    def _delete(self, event):
        key = self._key(event)
        if self._polled.pop(key, None):
            self._register(key[0])
        elif not self._files.pop(key, None):
            raise failure(errno.ENOENT)
        if event.filter == PROCESS:
            os.close(self._pidfds.pop(event.ident))

    def _register(self, descriptor):
        mask = sum(bit for kind, bit in [(READ, EPOLLIN), (WRITE, EPOLLOUT)] if (descriptor, kind) in self._polled)
        if not mask:
            self._epoll.unregister(descriptor)
            return
        try:
            self._epoll.register(descriptor, mask)
        except FileExistsError:
            self._epoll.modify(descriptor, mask)


def is_reset(opened, *_):
    if opened.family == socket.AF_UNIX or opened.type != socket.SOCK_STREAM:
        return False
    info = _socket.socket.getsockopt(opened, socket.IPPROTO_TCP, TCP_INFO, 144)
    has_received = any(info[140:144])  # tcpi_segs_in
    return info[0] == TCP_CLOSE and has_received


def is_impossible_path(opened, address):
    if opened.family != socket.AF_UNIX:
        return False
    path = os.fsencode(address)
    return len(path) > LONGEST_SOCKET_PATH or path.startswith(b"\0")


def refuse(method, number, *, when):
    original = getattr(_socket.socket, method)

    def checked(opened, *arguments):
        if when(opened, *arguments):
            raise failure(number)
        return original(opened, *arguments)

    setattr(socket.socket, method, checked)


def remove(module, names):
    for name in names:
        vars(module).pop(name, None)
    if hasattr(module, "__all__"):
        module.__all__ = [name for name in module.__all__ if name not in names]


sysconfig.get_config_vars()  # it finds its data by the name of the system
sys.platform = "darwin"
for module, names in ONLY_ON_LINUX.items():
    remove(module, names.split())
os.process_cpu_count = os.cpu_count  # that of Linux calls sched_getaffinity
vars(select).update(kqueue=Kqueue, kevent=Kevent, KQ_EV_ADD=ADD, KQ_EV_DELETE=DELETE, KQ_EV_ONESHOT=ONE_SHOT)
vars(select).update(KQ_FILTER_READ=READ, KQ_FILTER_WRITE=WRITE, KQ_FILTER_PROC=PROCESS, KQ_NOTE_EXIT=1 << 31)
sys.modules.pop("selectors", None)  # `socket` has imported it, and it has chosen epoll
ctypes.util = sys.modules["ctypes.util"] = types.ModuleType("ctypes.util")  # the real one needs the loader of macOS
ctypes.util.find_library = lambda _name: None

proxies = sys.modules["_scproxy"] = types.ModuleType("_scproxy")  # for urllib
proxies._get_proxies = dict
proxies._get_proxy_settings = lambda: {"exclude_simple": False}

refuse("sendto", errno.EMSGSIZE, when=lambda _opened, data, *_: len(data) > LARGEST_DATAGRAM)
refuse("bind", errno.ENAMETOOLONG, when=is_impossible_path)
refuse("getpeername", errno.EINVAL, when=is_reset)
refuse("setsockopt", errno.EINVAL, when=is_reset)
