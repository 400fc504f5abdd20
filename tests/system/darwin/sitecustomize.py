"""Simulates macOS for jjq in every Python process that has this directory on PYTHONPATH.

Linux-only calls fail, and F_FULLFSYNC and the boot session sysctl exist. Other libraries still see the real platform name.
"""

import errno
import fcntl
import importlib.util
import os
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import SimpleNamespace

BOOT_SESSION = b"0A1B2C3D-0000-4000-8000-123456789ABC"
full_syncs = []  # the inode of each file that was flushed with F_FULLFSYNC
real_fcntl = fcntl.fcntl


def darwin_fcntl(fd, command, argument=0):
    if command == fcntl.F_FULLFSYNC:
        full_syncs.append(os.fstat(fd).st_ino)
        return os.fsync(fd)
    if command in (fcntl.F_OFD_GETLK, fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW):  # given Linux's struct flock
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    return real_fcntl(fd, command, argument)


def sysctlbyname(name, value, *_):
    value.value = {b"kern.bootsessionuuid": BOOT_SESSION}[name]
    return 0


def unsupported(*_):
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


os.sched_getscheduler = unsupported  # for the modules that test the real platform name
fcntl.fcntl, fcntl.F_FULLFSYNC = darwin_fcntl, 51
del os.fdatasync, os.eventfd, os.sched_getaffinity
os.process_cpu_count = os.cpu_count  # the Linux version calls sched_getaffinity


class DarwinLoader(SourceFileLoader):
    """Finds jjq's platform module and runs it under the platform name of macOS."""

    def find_spec(self, name, path=None, target=None):
        return importlib.util.spec_from_loader(name, self) if name == self.name else None

    def exec_module(self, module):
        real_name, sys.platform = sys.platform, "darwin"
        try:
            super().exec_module(module)
        finally:
            sys.platform = real_name
        libc = module._libc
        module._libc = lambda: SimpleNamespace(sysctlbyname=sysctlbyname, mmap=libc().mmap, munmap=libc().munmap)


source = Path(importlib.util.find_spec("jjq").origin).parent / "system" / "platform.py"
sys.meta_path.insert(0, DarwinLoader("jjq.system.platform", str(source)))
