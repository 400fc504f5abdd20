"""Samples a process's anonymous memory (RssAnon), which excludes the page cache."""

import contextlib
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SAMPLE_S = 0.002
COMMAND = (sys.executable, "-c", "import sys; from jjq.cli import main; sys.exit(main())")


def rss_anon(pid: int) -> int:
    """Anonymous memory of a process in bytes, or 0 if it has exited."""
    with contextlib.suppress(OSError, ValueError):
        text = Path(f"/proc/{pid}/status").read_text()
        if (at := text.find("RssAnon:")) >= 0:
            return int(text[at + 8 : text.index("kB", at)]) * 1024
    return 0


def peak(command: tuple[str, ...]) -> float:
    """The highest RssAnon of a process over its lifetime, in bytes."""
    process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    highest = 0
    while process.poll() is None:
        highest = max(highest, rss_anon(process.pid))
        time.sleep(SAMPLE_S)
    if process.returncode:
        raise RuntimeError(f"{' '.join(command)} exited with status {process.returncode}")
    return highest
