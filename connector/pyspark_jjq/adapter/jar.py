"""Compilation of the catalog's Java adapter with Janino, which comes with Spark, so that users need no JDK."""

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
from collections.abc import Iterable, Iterator
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pyspark
from py4j.protocol import Py4JJavaError
from pyspark.find_spark_home import _find_spark_home

from jjq import JjqError
from jjq.base import filesystem
from jjq.base.release import VERSION
from pyspark_jjq.adapter.release import UNNAMED_RELEASE
from pyspark_jjq.minimum_spark import require_spark_4

# `register` imports this module before it starts the host, so it imports neither jjq nor `versions`, which load Arrow.
SPARK = tuple(map(int, pyspark.__version__.split(".")[:2]))
_VERSIONED_IMPORT = re.compile(rb"import [\w.]+; // since Spark (\d+)\.(\d+)")
_VERSIONED_BLOCK = re.compile(rb"^ *// since Spark (\d+)\.(\d+).*?// end", re.DOTALL | re.MULTILINE)
CATALOG_ENTRY = "jjq/spark/Catalog.class"  # the jar of every version has it
_RELEASE_ENTRY = "jjq/spark/release"
_RELEASE_PLACEHOLDER = b"@RELEASE@"  # in Host.java
# Calls of static interface methods need the class files of Java 8.
_JANINO = (
    "-XX:TieredStopAtLevel=1",
    "-Dorg.codehaus.janino.UnitCompiler.defaultTargetVersion=8",
    "org.codehaus.commons.compiler.samples.CompilerDemo",
)
# These are meant for the driver. An agent in them would find its port taken, and a collector or heap might not fit.
_DRIVER_VARIABLES = ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS")


def sources() -> dict[str, bytes]:
    """The Java files by path, without the parts for later versions of Spark. The package may be inside a zip file."""

    def blank_if_newer(block: re.Match[bytes]) -> bytes:
        return block[0] if (int(block[1]), int(block[2])) <= SPARK else b"\n" * block[0].count(b"\n")

    def prepare(text: bytes) -> bytes:
        text = _VERSIONED_BLOCK.sub(blank_if_newer, _VERSIONED_IMPORT.sub(blank_if_newer, text))
        return text.replace(_RELEASE_PLACEHOLDER, VERSION.encode())

    return {path: prepare(text) for path, text in _read_files(resources.files("pyspark_jjq.adapter") / "java")}


def _read_files(folder: Traversable, prefix: str = "") -> Iterator[tuple[str, bytes]]:
    for entry in folder.iterdir():
        if entry.is_dir():  # best effort: a resource of this package
            yield from _read_files(entry, f"{prefix}{entry.name}/")
        elif entry.name != "package-info.java":
            yield prefix + entry.name, entry.read_bytes()


def _digest(spark_version: str) -> str:
    return hashlib.sha256(repr((spark_version, sorted(sources().items()))).encode()).hexdigest()[:16]


def _marker_name() -> str:
    """The name of the empty entry that identifies a jar's sources and Spark version."""
    return f"jjq/spark/{_digest(pyspark.__version__)}"


def write_jar(target: Path, gateway: Any = None) -> None:
    """Build the adapter's jar, and replace `target` atomically. Without a Py4J `gateway`, compile in a new JVM."""
    require_spark_4()
    marker = _marker_name()
    with tempfile.TemporaryDirectory(prefix=".jjq-", dir=target.parent) as scratch:
        classes = Path(scratch, "classes")
        jar = Path(scratch, "new.jar")
        if gateway and (same_jar := _jar_with(marker, gateway.jvm)):
            shutil.copyfile(same_jar, jar).replace(target)
            return
        for name, text in sources().items():
            Path(scratch, name).parent.mkdir(parents=True, exist_ok=True)
            Path(scratch, name).write_bytes(text)
        files = sorted(str(path) for path in filesystem.descendants(Path(scratch)) if path.suffix == ".java")
        if gateway:
            _compile_in_driver(files, classes, gateway)
        else:
            _compile_in_new_jvm(files, classes)
        with zipfile.ZipFile(jar, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr(marker, b"")
            archive.writestr(_RELEASE_ENTRY, VERSION)
            for class_file in sorted(path for path in filesystem.descendants(classes) if path.suffix == ".class"):
                archive.write(class_file, class_file.relative_to(classes))
            # Format names ignore case, but class names do not, so add a copy of the class for each spelling of "jjq".
            entry = (classes / "jjq" / "DefaultSource.class").read_bytes()
            for letters in list(itertools.product("jJ", "jJ", "qQ"))[1:]:
                name = f"{''.join(letters)}/DefaultSource"
                archive.writestr(f"{name}.class", entry.replace(b"jjq/DefaultSource", name.encode()))
        jar.replace(target)


def _jar_with(resource: str, jvm: Any) -> Path | None:
    """Find the jar on the driver's class path that has a resource."""
    url = jvm.java.lang.Thread.currentThread().getContextClassLoader().getResource(resource)
    if not url:
        return None
    match = re.fullmatch(r"jar:file:(?P<path>.*)!/.*", url.toString())
    if not match:
        return None
    path = Path(unquote(match["path"]))
    return path if zipfile.is_zipfile(path) else None


def installed_jar(jvm: Any) -> Path | None:
    """Return the adapter's jar on the driver's class path, if there is one."""
    return _jar_with(CATALOG_ENTRY, jvm)


def release_of(jar: Path) -> str:
    with zipfile.ZipFile(jar) as archive:
        return archive.read(_RELEASE_ENTRY).decode() if _RELEASE_ENTRY in archive.namelist() else UNNAMED_RELEASE


def is_outdated(jar: Path) -> bool:
    """Return whether a jar was built from other sources, or for another version of Spark."""
    with zipfile.ZipFile(jar) as archive:
        return _marker_name() not in archive.namelist()


def _class_path_without_adapter(paths: Iterable[Path]) -> str:
    """Join the paths that have no installed adapter, because Janino prefers a compiled class to its source."""
    return os.pathsep.join(str(path) for path in paths if not _has_adapter(path))


def _has_adapter(jar: Path) -> bool:
    try:  # a jar's names are not compressed, and searching for one is faster than listing them all
        return CATALOG_ENTRY.encode() in jar.read_bytes()
    except OSError:  # a class path can name directories and missing files
        return False


def _compile_in_driver(files: list[str], classes: Path, gateway: Any) -> None:
    """Compile the adapter in the driver's JVM.

    This is faster than a new JVM, because the driver has opened Spark's jars, and needs Janino anyway.
    """
    janino = gateway.jvm.org.codehaus.janino
    file = gateway.jvm.java.io.File
    compiler = janino.Compiler()
    java_files = gateway.new_array(file, len(files))
    java_files[:] = [file(name) for name in files]
    # Read Spark's class files, because reflection fails on a class whose methods name a library that is not installed.
    finders = gateway.jvm.org.codehaus.commons.compiler.util.resource
    loader = compiler.getClass().getClassLoader()
    if loader.getResource(CATALOG_ENTRY):
        paths = gateway.jvm.java.lang.System.getProperty("java.class.path").split(os.pathsep)
        spark_finder = finders.PathResourceFinder(_class_path_without_adapter(map(Path, paths)))
    else:
        spark_finder = finders.ResourceFinders.fromClassLoader(loader)
    platform_loader = janino.ClassLoaderIClassLoader(gateway.jvm.java.lang.ClassLoader.getPlatformClassLoader())
    compiler.setIClassLoader(janino.ResourceFinderIClassLoader(spark_finder, platform_loader))
    compiler.setTargetVersion(8)
    compiler.setCharacterEncoding("UTF-8")
    compiler.setDebugSource(True)
    compiler.setDebugLines(True)
    compiler.setDestinationDirectory(file(str(classes)), True)
    try:
        compiler.compile(java_files)
    except Py4JJavaError as error:
        raise _compile_error(error.java_exception.toString()) from None


def _compile_in_new_jvm(files: list[str], classes: Path) -> None:
    """Compile the adapter with the Java and Spark that pyspark would start."""
    java = os.path.join(home, "bin", "java") if (home := os.environ.get("JAVA_HOME")) else "java"
    class_path = _class_path_without_adapter(filesystem.entries(Path(_find_spark_home(), "jars"), "*.jar"))
    arguments = ["-cp", class_path, *_JANINO, "-classpath", class_path, "-d", str(classes), *files]
    argument_file = classes.with_name("arguments")  # a class path can be too long for a command line
    argument_file.write_bytes(
        os.fsencode("\n".join(json.dumps(argument, ensure_ascii=False) for argument in arguments))
    )
    command = [java, f"@{argument_file}"]
    env = {name: value for name, value in os.environ.items() if name not in _DRIVER_VARIABLES}
    try:
        process = subprocess.run(
            command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
    except OSError as error:
        reason = f"cannot run {java}: {error.strerror}; install Java 17 or later, or set JAVA_HOME"
        raise _compile_error(reason) from None
    if process.returncode:
        raise _compile_error(process.stdout + process.stderr)


def _compile_error(reason: str) -> Exception:
    return JjqError(f"cannot compile the adapter for Spark {pyspark.__version__}: {reason}")


def cached_jar(spark_version: str, gateway: Any = None) -> Path:
    """Return the jar for these sources and this Spark, compiling it on first use."""
    jar = _private_directory() / f"jjq-catalog-{_digest(spark_version)}.jar"
    if not zipfile.is_zipfile(jar):
        write_jar(jar, gateway)
    return jar


def _private_directory() -> Path:
    """Return the user's cache directory, or else a temporary one.

    It must be writable, and others must not be able to put code there.
    """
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
    directory_stat = directory.stat(follow_symlinks=follow_symlinks)
    return directory_stat.st_uid == os.getuid() and not directory_stat.st_mode & 0o022 and os.access(directory, os.W_OK)


@functools.cache
def _process_directory() -> Path:
    directory = tempfile.mkdtemp(prefix="jjq-catalog-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return Path(directory)


if __name__ == "__main__":  # run by `jjq spark-jar FILE`
    try:
        write_jar(Path(sys.argv[1]))
    except JjqError as failure:
        sys.exit(f"jjq: {failure.message}")
    except OSError as failure:
        sys.exit(f"jjq: cannot write {sys.argv[1]}: {failure.strerror}")
