"""With this directory on PYTHONPATH, Python lacks the modules and functions that it lacks on Windows."""

import importlib
import os
import select
import shutil
import signal
import socket
import sys
import time

# Imported first, because on Windows they use native modules that do not exist here.
for name in ("asyncio", "concurrent.futures.thread", "ctypes", "tempfile", "uuid", "zoneinfo", "click", "pyarrow"):
    importlib.import_module(name)

MISSING = {
    os: "fork register_at_fork pread preadv pwrite pwritev writev fdatasync fchmod geteuid getuid uname sysconf statvfs "
    "sched_yield sched_getaffinity eventfd killpg mkfifo set_blocking posix_fadvise O_CLOEXEC O_NONBLOCK O_DIRECTORY",
    select: "poll epoll select",  # on Windows, `select` accepts only sockets
    signal: "SIGKILL SIGHUP SIGPIPE SIGQUIT SIGALRM SIGUSR1 alarm setitimer pthread_sigmask",
    socket: "AF_UNIX",
    time: "clock_gettime tzset",
}
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
# The standard library has chosen implementations that need the removed names.
os.process_cpu_count = os.cpu_count
os.supports_dir_fd.clear()
importlib.reload(shutil)
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "tty", "pwd", "grp"]))
sys.platform = "win32"
sys.stdout.reconfigure(encoding="cp1252", newline="\r\n")
