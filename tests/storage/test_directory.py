"""The directories in which a store may be created, and the errors for the others."""

import shutil
import subprocess
from pathlib import Path

import pytest

import jjq
from jjq.system.platform import file_system, file_system_at
from tests.support.brokers import COMMAND, environment

pytestmark = pytest.mark.slow

UNSHARE = ["unshare", "--user", "--map-root-user", "--mount"]

mounts_here = pytest.mark.skipif(
    shutil.which("unshare") is None
    or subprocess.run([*UNSHARE, "mount", "-t", "tmpfs", "none", "/mnt"], capture_output=True).returncode != 0,
    reason="nothing can be mounted here",
)

MOUNTS = """\
/dev/sda / ext4 rw 0 0
proc /proc proc rw 0 0
server:/export /srv nfs4 rw,vers=4.2 0 0
/dev/sdb /srv/disk xfs rw 0 0
//server/share /with\\040space\\134 cifs rw 0 0
host /données 9p rw 0 0
/dev/sdc /twice ext4 rw 0 0
server:/export /twice nfs rw 0 0
"""


@pytest.mark.parametrize(
    ("where", "kind"),
    [
        ("/home/x", "ext4"), ("/srv", "nfs4"), ("/srv/x", "nfs4"), ("/srv2", "ext4"), ("/srv/disk/x", "xfs"),
        ("/with space\\/x", "cifs"), ("/données/x", "9p"), ("/twice/x", "nfs"),
    ],
)  # fmt: skip
def test_path_belongs_to_the_nearest_and_latest_mount(where: str, kind: str) -> None:
    assert file_system_at(where, MOUNTS) == kind


def on_tmpfs(point: bytes | Path, options: str, *command: str | Path) -> subprocess.CompletedProcess[str]:
    """The output of a command that has a private tmpfs mounted at `point`."""
    script = 'mount -t tmpfs -o "$1" none "$2" && shift 2 && exec "$@"'
    return subprocess.run(
        [*UNSHARE, "sh", "-c", script, "sh", options, point, *command],
        capture_output=True,
        text=True,
        env=environment(),
    )


@mounts_here
def test_undecodable_mount_name_does_not_prevent_opening_a_store(tmp_path: Path) -> None:
    odd = bytes(tmp_path) + b"/\xff"
    subprocess.run(["mkdir", odd], check=True)
    done = on_tmpfs(odd, "rw", COMMAND, "topic", "create", "t", "--store", tmp_path / "s")
    assert (done.returncode, done.stderr) == (0, "")


@mounts_here
def test_unwritable_directory_is_reported_when_creating_a_store(tmp_path: Path) -> None:
    done = on_tmpfs(tmp_path, "ro", COMMAND, "topic", "create", "t", "--store", tmp_path)
    assert done.returncode == 1
    assert f"{tmp_path}: user 0" in done.stderr


def test_other_files_in_the_directory_are_named(tmp_path: Path) -> None:
    assert file_system(tmp_path)
    (tmp_path / "photos").mkdir()
    with pytest.raises(jjq.StoreFormat, match="photos"):
        jjq.open(tmp_path)
    (tmp_path / "store" / "lost+found").mkdir(parents=True)  # as on a new disk
    jjq.open(tmp_path / "store").close()


def test_store_cannot_be_created_inside_another(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store") as store:
        inside = store.path / "topics" / store.create_topic("t").id
    (tmp_path / "link").symlink_to(inside)
    for where in (inside / "0" / "new", tmp_path / "link" / "new", tmp_path / "store" / "new"):
        with pytest.raises(jjq.StoreFormat, match=r"inside.*/store"):
            jjq.open(where)
        assert not where.exists()


def test_unsafe_file_system_allows_only_reading_an_existing_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "store"
    with jjq.open(path, maintenance=False) as store:
        store.create_topic("t").push(b"v")
    monkeypatch.setattr("jjq.directory.root.file_system", lambda path: "nfs4")
    for place in (path, tmp_path / "new", tmp_path / "a" / "new"):
        with pytest.raises(jjq.StoreError, match=r"nfs4.*read_only=True"):
            jjq.open(place)
    assert [each.name for each in tmp_path.iterdir()] == ["store"]
    with jjq.open(path, read_only=True) as store:
        assert store.topic("t").read().read_all().num_rows == 1
