"""Runs spark-submit for the demo, and can kill it together with its child processes."""

import contextlib
import importlib.metadata
import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

ROOT = Path(__file__).resolve().parents[1]
POLL_SECONDS = 0.005  # a kill must fit between the sink's commit and the checkpoint's, about 100 ms apart

# Spark 4.0 has the checkpoint manager in another package than the properties file says.
_MANAGER_4_0 = "org.apache.spark.sql.execution.streaming.FileSystemBasedCheckpointFileManager"
SPARK_4_0 = ["--conf", f"spark.sql.streaming.checkpointFileManagerClass={_MANAGER_4_0}"]
# Two executor processes, each with its own working directory.
CLUSTER = ["--master", "local-cluster[2,1,1024]", "--conf", "spark.executor.extraJavaOptions=-XX:TieredStopAtLevel=1"]

ENDING_SECONDS = 10  # how long to wait for the last output of a finished process


class JobError(Exception):
    """The job failed or timed out. Its own output has the details."""


@dataclass(frozen=True)
class Figures:
    """The figures that a run reports. `seconds` excludes Spark's startup."""

    batches: int
    rows: int
    seconds: float


class SubmittedJob:
    """One run of spark-submit, from the root of the repository. Leaving the `with` block kills its processes.

    The output goes to `log`, or else to this process's output.
    """

    def __init__(self, arguments: Sequence[str], log: Path | None = None) -> None:
        self._log = log.open("a") if log else None
        sys.stdout.flush()
        self._process = subprocess.Popen(
            [spark_submit(), *arguments],
            cwd=ROOT,
            env=os.environ | spark_environment(),
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log or subprocess.PIPE,
            start_new_session=True,
        )
        self._stderr_thread = threading.Thread(target=self._show_errors, daemon=True)
        self._stderr_thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill()
        self._stderr_thread.join(ENDING_SECONDS)
        if self._log:
            self._log.close()

    def finish(self, timeout: float) -> None:
        """Wait for the job to end. Raises JobError if it fails or takes more than `timeout` seconds."""
        try:
            code = self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise JobError(f"the job did not finish within {timeout:.0f} s") from None
        if code != 0:
            raise JobError(f"the job failed with exit code {code}")

    def kill_when(self, condition: Callable[[], bool], timeout: float) -> None:
        """Kill the job once the condition holds. Raises JobError if the job ends or `timeout` seconds pass first."""
        deadline = time.monotonic() + timeout
        while not condition():
            try:
                code = self._process.wait(POLL_SECONDS)
            except subprocess.TimeoutExpired:
                if time.monotonic() > deadline:
                    raise JobError(f"the job did not reach the kill point within {timeout:.0f} s") from None
            else:
                raise JobError(f"the job exited with code {code} before it could be killed")
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL to the JVM, the driver and the Python workers, and wait until all have ended."""
        if self._process.poll() is not None:
            return
        while pids := _processes_of_session(self._process.pid):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(POLL_SECONDS)
        self._process.kill()
        self._process.wait()

    def _show_errors(self) -> None:
        """Forward the job's standard error, except for the JVM's warning at startup."""
        if self._process.stderr is None:
            return
        with self._process.stderr as lines:
            for line in lines:
                if not line.startswith(b"WARNING: Using incubator modules"):
                    sys.stderr.write(line.decode(errors="replace"))


class DelaysJob(SubmittedJob):
    """One run of delays.py, on separate executor processes if the store is shared."""

    def __init__(self, store: str | Path, checkpoint: Path, rows_per_batch: int, log: Path | None = None) -> None:
        self._report = Path(tempfile.mkdtemp(prefix="jjq-report-")) / "figures.json"
        arguments = ["--properties-file", "conf/spark-delays.conf"]
        if importlib.metadata.version("pyspark").startswith("4.0."):
            arguments += SPARK_4_0
        if "://" in str(store):
            arguments += CLUSTER
        arguments.append(str(ROOT / "spark_jobs" / "delays.py"))
        arguments += ["--store", str(store), "--checkpoint", str(checkpoint)]
        arguments += ["--rows", str(rows_per_batch), "--report", str(self._report)]
        super().__init__(arguments, log)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        super().__exit__(kind, error, trace)
        self._report.unlink(missing_ok=True)
        self._report.parent.rmdir()

    def wait(self, timeout: float) -> Figures:
        """Wait like `finish`, and return the job's figures."""
        self.finish(timeout)
        return Figures(**json.loads(self._report.read_text()))


def _processes_of_session(session: int) -> list[int]:
    """Return the running processes of a session, excluding zombies.

    Spark's Python workers share the JVM's session, but not its process group. Without /proc the list is empty, and the
    workers exit by themselves when the JVM closes their input.
    """
    pids = []
    for stat in Path("/proc").glob("[0-9]*/stat"):  # best effort
        try:
            state, _parent, _group, its_session, *_ = stat.read_text().rpartition(")")[2].split()
        except OSError:  # the process has ended
            continue
        if int(its_session) == session and state not in "ZX":
            pids.append(int(stat.parent.name))
    return pids


def spark_submit() -> str:
    """Return the path of spark-submit in this Python environment. Raises JobError if Spark is missing."""
    return str(spark_home() / "bin" / "spark-submit")


def spark_environment() -> dict[str, str]:
    """Return the environment variables for that command."""
    return {
        "SPARK_HOME": str(spark_home()),
        "PYSPARK_PYTHON": sys.executable,  # Spark's workers need the Python that has jjq
        "PYSPARK_DRIVER_PYTHON": sys.executable,
        "SPARK_LOCAL_IP": "127.0.0.1",  # avoids a DNS lookup of the host name
        "PYTHONWARNINGS": "ignore",  # pyspark warns about the version of pandas, which the job does not use
    }


def spark_home() -> Path:
    """Return a Spark home that starts Python workers faster. Raises JobError if Spark is missing.

    Workers prefer Spark's zipped Python code, and compile it at every start. This home links to everything in the
    installed Spark except that archive. Outside a virtual environment, or if it has no such archive, the
    installed Spark is returned as it is.
    """
    spec = importlib.util.find_spec("pyspark")
    if spec is None or spec.origin is None:
        raise JobError("pyspark is not installed: in a jjq checkout, run pip install '.[spark]' or ./run setup")
    installed_home = Path(spec.origin).parent
    home = Path(sys.prefix) / ".spark"
    if sys.prefix == sys.base_prefix or not (installed_home / "python").exists():  # best effort
        return installed_home
    try:
        home.mkdir(exist_ok=True)
        for path in installed_home.iterdir():
            link = home / path.name
            if path.name in ("python", "work") or (link.exists() and link.samefile(path)):  # best effort
                continue
            link.unlink(missing_ok=True)
            with contextlib.suppress(FileExistsError):  # another process created it
                link.symlink_to(path)
    except OSError:
        return installed_home
    return home
