"""Saves what a release has written as a fixture. Only the recorder runs this module."""

import contextlib
import io
import re
import socket
import tarfile
from collections.abc import Iterator
from pathlib import Path

import jjq
from tests.compat.harness import ROOT, Release
from tests.support import services


@contextlib.contextmanager
def backed_up(directory: Path) -> Iterator[str]:
    """Yields the URL of a new shared store. Then saves its database as `catalog.sql` and its objects in `bucket/`."""
    services.use_dummy_credentials()
    with services.Postgres() as postgres, services.Minio() as minio:
        database, bucket = postgres.new_database(), minio.new_bucket()
        jjq.open(database.url, data=bucket.url, maintenance=False).close()
        yield database.url
        dump = postgres.tool("pg_dump", "--inserts", "--no-owner", database.name).replace(bucket.url, "DATA_URL")
        dump = dump.replace(f" on {socket.gethostname()}", " on recorder")  # in the server's loopback address
        # psql commands and session settings depend on the server's version.
        lines = [line for line in dump.splitlines() if not line.startswith(("\\", "SET "))]
        (directory / "catalog.sql").write_text("\n".join(lines), encoding="utf-8")
        for key in bucket.sizes():
            path = directory / "bucket" / key
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(bucket.get(key))


def pack(release: Release, name: str, directory: Path, names_itself: bool = False) -> None:
    """Archives a directory without owners or times, and checks that no file names this machine."""
    scratch = () if names_itself else (directory.parent,)  # The path of a cold store or Delta table is stored.
    paths, host = "|".join(re.escape(str(each)) for each in (*scratch, ROOT)), re.escape(socket.gethostname())
    # Compressed columns contain any two or three letters by chance, so there such a name counts only within text.
    in_columns = host if len(host) > 3 else rf"[ -~]{{4}}\b{host}\b"
    first_names: dict[int, str] = {}  # by inode, because kept segments are hard links
    with tarfile.open(release.recorded / f"{name}.tar.xz", "w:xz") as archive:
        for path in sorted(directory.rglob("*")):
            entry = tarfile.TarInfo(str(path.relative_to(directory)))
            if path.is_dir():
                entry.type, entry.mode = tarfile.DIRTYPE, 0o755
                archive.addfile(entry)
            elif (first := first_names.setdefault(path.stat().st_ino, entry.name)) != entry.name:
                entry.type, entry.linkname, entry.mode = tarfile.LNKTYPE, first, 0o600
                archive.addfile(entry)
            elif not path.name.endswith(("-shm", ".crc")):
                content = path.read_bytes()
                private = f"{paths}|{in_columns if path.suffix in ('.arrow', '.arrows', '.parquet') else host}"
                assert not re.search(private.encode(), content), path
                entry.size, entry.mode = len(content), 0o600
                archive.addfile(entry, io.BytesIO(content))
