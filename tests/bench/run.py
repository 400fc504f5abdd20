"""Settings and measurement helpers for one benchmark run."""

import contextlib
import cProfile
import os
import platform
import shlex
import shutil
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from jjq.system.platform import file_system

CACHE = Path.home() / ".cache" / "jjq-bench"
_SPEED_OPTIONS = ("optimizations", "lto", "bolt", "jit", "tail-call", "shared", "gil", "pydebug")


class Run:
    """Settings passed to a benchmark. `quick` selects minimal inputs, whose timings are not meaningful."""

    def __init__(
        self,
        directory: Path,
        *,
        quick: bool = False,
        profiler: cProfile.Profile | None = None,
        cache: Path = CACHE,
        scale: float = 1.0,
    ) -> None:
        """`cache` is the directory for downloads. `scale` multiplies the sizes that `scaled` returns."""
        self.directory = directory
        self.quick = quick
        self.profiler = profiler
        self.cache = cache
        self.scale = scale

    def amount(self, full: int, quick: int) -> int:
        return quick if self.quick else full

    def scaled(self, full: int, quick: int) -> int:
        return self.amount(max(quick, round(full * self.scale)), quick)

    @contextlib.contextmanager
    def place(self) -> Iterator[Path]:
        """Create a temporary directory on the measured disk."""
        self.directory.mkdir(parents=True, exist_ok=True)
        path = Path(tempfile.mkdtemp(prefix="bench-", dir=self.directory))
        try:
            yield path
        finally:
            remove(path)

    def interleave[Figure](self, sides: Mapping[str, Callable[[], Figure]], rounds: int = 7) -> dict[str, list[Figure]]:
        """Return results by side and round. The sides alternate so that background load affects them equally.

        Each side has one warm-up run, except in quick mode. Only the first side is profiled.
        """
        for name, measure in sides.items():
            if self.profiler is not None and name == next(iter(sides)):
                measure()
                self.profiler.runcall(measure)
            elif not self.quick:
                measure()
        figures: dict[str, list[Figure]] = {name: [] for name in sides}
        for _ in range(self.amount(rounds, 1)):
            for name, measure in sides.items():
                figures[name].append(measure())
        return figures


def remove(directory: Path) -> None:
    """Remove a directory, retrying because a Spark process may still write to it after its query ends."""
    for left in reversed(range(5)):
        try:
            shutil.rmtree(directory)
            return
        except OSError:
            if not left:
                raise
            time.sleep(0.2)


def rate(count: int, action: Callable[[], object]) -> float:
    """Operations per second for an action that performs `count` operations."""
    started = time.perf_counter()
    action()
    return count / (time.perf_counter() - started)


def seconds(action: Callable[[], object]) -> float:
    started = time.perf_counter()
    action()
    return time.perf_counter() - started


def cpu_s(pid: int) -> float:
    """The CPU time of all threads of a process, from the clock that Linux derives from its ID."""
    return time.clock_gettime(~pid << 3 | 2)


def percentile(values: Sequence[float], percent: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]


def package(name: str) -> str:
    try:
        return version(name)
    except PackageNotFoundError:
        return ""


def python_build() -> str:
    """Python's compiler, and the options of `configure` that affect its speed, such as `--enable-optimizations`."""
    given = shlex.split(sysconfig.get_config_var("CONFIG_ARGS") or "")
    flags = [flag for flag in given if flag.startswith("--") and any(n in flag.split("=")[0] for n in _SPEED_OPTIONS)]
    return " ".join([platform.python_compiler().strip(), *flags])


def machine(directory: Path) -> dict[str, str]:
    """Describe the hardware and software that affect the results."""
    model, memory = platform.processor() or platform.machine(), 0
    with contextlib.suppress(OSError):
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
        model = next((line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")), model)
    with contextlib.suppress(OSError):
        memory = int(Path("/proc/meminfo").read_text(encoding="utf-8").split()[1]) * 1024
    facts = {
        "cores": f"{os.cpu_count()} x {model}",
        "memory": f"{memory / 1e9:.0f} GB",
        "system": f"{platform.system()} {platform.release().split('-')[0]}, {file_system(directory) or 'unknown file system'}",
        "python": platform.python_version(),
        "python_build": python_build(),
    }
    return facts | {name: found for name in ("pyarrow", "pyspark") if (found := package(name))}
