"""Compilation of the catalog's Java adapter with Janino, which comes with Spark, so that users need no JDK."""

from __future__ import annotations

import atexit
import contextlib
import functools
import hashlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from importlib import resources
from pathlib import Path

import pyspark
from pyspark.find_spark_home import _find_spark_home

# `register` imports this module before it starts the host, so it imports neither jjq nor `versions`, which load Arrow.
SPARK = tuple(map(int, pyspark.__version__.split(".")[:2]))
_VERSIONED = re.compile(rb"// since Spark (\d+)\.(\d+).*?// end", re.DOTALL)
# Calls of static interface methods need the class files of Java 8.
_JANINO = (
    "-XX:TieredStopAtLevel=1",
    "-Dorg.codehaus.janino.UnitCompiler.defaultTargetVersion=8",
    "org.codehaus.commons.compiler.samples.CompilerDemo",
)
# These are meant for the driver. An agent in them would find its port taken, and a collector or heap might not fit.
_DRIVER_VARIABLES = ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS")


def sources() -> dict[str, bytes]:
    """The Java files by name, without the parts for later versions of Spark. The package may be inside a zip file."""

    def keep(part: re.Match[bytes]) -> bytes:
        return part[0] if (int(part[1]), int(part[2])) <= SPARK else b"\n" * part[0].count(b"\n")

    files = (resources.files("pyspark_jjq.adapter") / "java").iterdir()
    return {each.name: _VERSIONED.sub(keep, each.read_bytes()) for each in files}


def write_jar(target: Path, java_home: str | None = None, class_path: str | None = None) -> None:
    """Compile the adapter and replace `target` atomically. The defaults are the Java and Spark that pyspark starts."""
    from jjq import JjqError

    java_home = java_home or os.environ.get("JAVA_HOME")
    java = os.path.join(java_home, "bin", "java") if java_home else "java"
    class_path = class_path or os.pathsep.join(map(str, sorted(Path(_find_spark_home(), "jars").glob("*.jar"))))
    with tempfile.TemporaryDirectory(prefix=".jjq-", dir=target.parent) as scratch:
        files, classes, jar = sources(), Path(scratch, "classes"), Path(scratch, "new.jar")
        for name, text in files.items():
            Path(scratch, name).write_bytes(text)
        arguments = ["-cp", class_path, *_JANINO, "-classpath", class_path, "-d", str(classes)]
        arguments += [str(Path(scratch, name)) for name in files]
        listed = Path(scratch, "arguments")  # a class path can be too long for a command line
        listed.write_bytes(os.fsencode("\n".join(json.dumps(each, ensure_ascii=False) for each in arguments)))
        command = [java, f"@{listed}"]
        env = {name: value for name, value in os.environ.items() if name not in _DRIVER_VARIABLES}
        try:
            done = subprocess.run(
                command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
            )
        except OSError as error:
            raise JjqError(f"cannot run {java}: {error.strerror}; install Java 17 or later, or set JAVA_HOME") from None
        if done.returncode:
            raise JjqError(f"cannot compile the catalog for Spark {pyspark.__version__}: {done.stdout}{done.stderr}")
        with zipfile.ZipFile(jar, "w", zipfile.ZIP_DEFLATED) as archive:
            for each in sorted(classes.rglob("*.class")):
                archive.write(each, each.relative_to(classes))
            # Spark matches the name of a format in any case, but not the name of a class.
            entry = (classes / "jjq" / "DefaultSource.class").read_bytes()
            for letters in list(itertools.product("jJ", "jJ", "qQ"))[1:]:
                name = f"{''.join(letters)}/DefaultSource"
                archive.writestr(f"{name}.class", entry.replace(b"jjq/DefaultSource", name.encode()))
        jar.replace(target)


def cached_jar(spark_version: str, java_home: str | None = None, class_path: str | None = None) -> Path:
    """Return the jar for these sources and this Spark, compiling it on first use."""
    digest = hashlib.sha256(repr((spark_version, sorted(sources().items()))).encode()).hexdigest()
    jar = _private_directory() / f"jjq-catalog-{digest[:16]}.jar"
    if not zipfile.is_zipfile(jar):
        write_jar(jar, java_home, class_path)
    return jar


def _private_directory() -> Path:
    """The user's cache or else a temporary directory. It must be writable, and others must not be able to put code there."""
    with contextlib.suppress(OSError, RuntimeError):  # the user may have no home directory
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "jjq", "catalog").absolute()
        if _create_private(cache, follow_symlinks=True):
            return cache
    with contextlib.suppress(OSError):  # anyone could have created this name, even as a link
        if _create_private(cache := Path(tempfile.gettempdir(), f"jjq-catalog-{os.getuid()}"), follow_symlinks=False):
            return cache
    return _process_directory()


def _create_private(directory: Path, *, follow_symlinks: bool) -> bool:
    directory.mkdir(0o700, parents=True, exist_ok=True)
    found = directory.stat(follow_symlinks=follow_symlinks)
    return found.st_uid == os.getuid() and not found.st_mode & 0o022 and os.access(directory, os.W_OK)


@functools.cache
def _process_directory() -> Path:
    temporary = tempfile.mkdtemp(prefix="jjq-catalog-")
    atexit.register(shutil.rmtree, temporary, ignore_errors=True)
    return Path(temporary)


if __name__ == "__main__":  # run by `jjq spark-jar FILE`
    from jjq import JjqError

    try:
        write_jar(Path(sys.argv[1]))
    except JjqError as failure:
        sys.exit(f"jjq: {failure.message}")
    except OSError as failure:
        sys.exit(f"jjq: cannot write {sys.argv[1]}: {failure.strerror}")
