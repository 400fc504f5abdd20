"""The cache of downloads that tests and benchmarks share."""

from pathlib import Path

from tests.bench.kafka import artifacts


def test_two_processes_may_download_the_same_package(tmp_path, monkeypatch):
    def download_while_another_finishes(command, failure, directory):
        for place in (Path(directory, "site"), tmp_path / "name-1"):
            place.mkdir()
            (place / "module.py").touch()

    monkeypatch.setattr(artifacts, "_run", download_while_another_finishes)
    assert artifacts.package(tmp_path, "name", "1") == tmp_path / "name-1"
    assert sorted(each.name for each in tmp_path.rglob("*")) == ["module.py", "name-1"]
