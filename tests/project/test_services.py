"""The test servers start, keep their data and can be reached through the fault proxy."""

import pyarrow.fs
import pytest

from tests.support import programs, services

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_proxy_counts_requests_and_simulates_an_outage(bucket, bucket_proxy):
    bucket.put("key", b"x" * 100_000)
    filesystem, prefix = pyarrow.fs.FileSystem.from_uri(bucket.through(bucket_proxy.port).url)
    with filesystem.open_input_file(f"{prefix}/key") as file:
        assert file.read_at(50_000, 0) == b"x" * 50_000
        assert bucket_proxy.requests == 2
        assert 50_000 < bucket_proxy.downloaded < 55_000
        with bucket_proxy.outage(), pytest.raises(OSError, match="NETWORK_CONNECTION"):
            file.read_at(1, 0)
        assert file.read_at(1, 0) == b"x"


@pytest.mark.exhaustive
def test_azurite_stores_objects(azurite):
    bucket = azurite.new_bucket()
    bucket.put("a/b", b"123")
    assert bucket.sizes() == {"a/b": 3}


@pytest.mark.exhaustive
def test_rows_survive_a_restart_and_reach_a_pooler_and_a_standby(postgres, database, pgbouncer):
    postgres.sql("CREATE TABLE t AS SELECT 7", database=database.url)
    postgres.restart()
    assert postgres.sql("TABLE t", database=database.through(pgbouncer.port).url) == "7"
    with services.Postgres(standby_of=postgres.port) as standby:
        standby.promote()
        assert standby.sql("INSERT INTO t VALUES (8)", "TABLE t", database=database.name).split() == ["7", "8"]


def test_missing_program_names_its_install_command(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("JJQ_SERVICES_CACHE", str(tmp_path))
    with pytest.raises(programs.MissingProgram, match="conda-forge minio-server"):
        programs.find("minio")


@pytest.mark.parametrize(("target", "expected"), [("real/redis-server", "real"), ("real/redis-check-rdb", "bin")])
def test_a_link_is_followed_only_to_a_program_of_the_same_name(monkeypatch, tmp_path, target, expected):
    for directory in ("bin", "real"):
        (tmp_path / directory).mkdir()
    (tmp_path / target).touch(0o755)
    (tmp_path / "bin" / "redis-server").symlink_to(tmp_path / target)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    assert programs.find("redis-server") == tmp_path / expected / "redis-server"
