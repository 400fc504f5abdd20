"""`jjq topic delete-rows`, `overwrite` and `restore`."""

import os

import pytest

from tests.readers.model import moment


def stored(cli):
    with cli.open() as store:
        topic = store.topic("t")
        return sorted(topic.read(latest_by_key=bool(topic.key)).read_all()["name"].to_pylist())


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("key", [(), ("--key", "id")])
def test_each_correction_needs_confirmation(cli, key):
    def confirmed(*arguments):
        before = stored(cli)
        cli.error("topic", *arguments, code=2)
        assert stored(cli) == before
        return cli.json("topic", *arguments, "--yes")

    cli.run("topic", "create", "t", "--column", "id:int64", "--column", "name:string", *key)
    cli.run("push", "t", "--format", "csv", stdin="id,name\n1,Ann\n2,Bob\n3,Cy\n")
    assert cli.json("topic", "delete-rows", "t", "--where", "id = 9") == {"topic": "t", "deleted": 0}
    assert confirmed("delete-rows", "t", "--where", "name = 'Bob'") == {"topic": "t", "deleted": 1}
    time = moment().isoformat()
    (cli.directory / "new.csv").write_text("id,name\n4,Di\n")
    assert confirmed("overwrite", "t", "new.csv", "--where", "id > 1") == {"topic": "t", "written": 1}
    assert stored(cli) == ["Ann", "Di"]
    assert confirmed("restore", "t", time) == {"topic": "t", "restored": True}
    (cli.directory / "new.csv").write_text("id,name\n")
    cli.error("topic", "overwrite", "t", "new.csv", "--yes", code=2)
    assert stored(cli) == ["Ann", "Cy"]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("appended", "code", "expected"), [(2, 1, [0, 2]), (9, 0, [9, 1])])
def test_an_overwrite_from_a_pipe_conflicts_only_with_a_matching_append(cli, tmp_path, appended, code, expected):
    os.mkfifo(path := tmp_path / "rows.csv")
    with cli.open() as store:
        (topic := store.create_topic("t", schema={"id": int})).push({"id": 0})
        with cli.start("topic", "overwrite", "t", path, "--where", "id < 5", "--yes") as process:
            with path.open("w") as pipe:  # the command opens it after taking its read point
                topic.push({"id": appended})
                pipe.write("id\n1\n")
            process.communicate()
        assert (process.returncode, topic.read().read_all()["id"].to_pylist()) == (code, expected)


@pytest.mark.slow
def test_an_overwrite_without_a_schema_takes_keys_from_json(cli):
    cli.run("topic", "create", "t")
    cli.run("topic", "overwrite", "t", "-", "--format", "json", "--key", "id", "--yes", stdin='{"id":7}\n')
    with cli.open() as store:
        assert store.topic("t").get("7") == b'{"id":7}'


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", [(), ("--key", "id")])
def test_an_overwrite_from_json_warns_of_a_column_without_values(cli, key):
    overwrite = "topic", "overwrite", "t", "-", "--format", "json", "--yes"
    cli.run("topic", "create", "t", "--column", "id:int64", "--column", "name:string", *key)
    cli.run(*overwrite, stdin='{"id":1,"name":"Ann"}\n{"id":2}\n')
    assert "'name'" in cli.run(*overwrite, stdin='{"id":1}\n', said=True).stderr
    assert stored(cli) == [None]


@pytest.mark.slow
def test_an_overwrite_is_refused_if_one_of_its_files_lacks_a_column(cli):
    cli.run("topic", "create", "t", "--column", "id:int64", "--column", "name:string")
    (cli.directory / "a.csv").write_text("id,name\n1,Ann\n")
    (cli.directory / "b.csv").write_text("id\n2\n")
    cli.run("topic", "overwrite", "t", "a.csv", "--yes")
    cli.error("topic", "overwrite", "t", "a.csv", "b.csv", "--yes")
    assert stored(cli) == ["Ann"]
