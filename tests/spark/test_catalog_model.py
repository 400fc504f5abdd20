"""Random sequences of statements equal a model, while another process writes between their read and their commit."""

import random
from datetime import UTC, datetime

import pytest

import jjq
from pyspark_jjq import register_catalog

pytestmark = [pytest.mark.spark, pytest.mark.timeout(900)]

KEYS = range(8)
KEYED = ("delete", "update", "merge", "overwrite", "replace where", "truncate", "undo")
PLAIN = ("insert missing", "overwrite", "truncate", "replace")


def keyed_statement(kind, rows, new, limit, past):
    """Returns a statement, and the value that it gives each key that it writes. None is a delete."""
    low = {key: n for key, n in rows.items() if key < limit}
    merged = {key: None if key in low else rows.get(key, 0) + n for key, n in new.items()}
    unmatched = {key: None if key in low else -n for key, n in rows.items() if key not in new and key % 2}
    return {
        "delete": (f"DELETE FROM jjq.t WHERE race(id) < {limit}", dict.fromkeys(low)),
        "update": (f"UPDATE jjq.t SET n = race(n) + 1 WHERE id < {limit}", {key: n + 1 for key, n in low.items()}),
        "merge": (
            (
                f"MERGE INTO jjq.t t USING ({select(new)}) s ON t.id = s.id WHEN MATCHED AND t.id < {limit} THEN DELETE "
                "WHEN MATCHED THEN UPDATE SET n = t.n + s.n WHEN NOT MATCHED THEN INSERT * "
                f"WHEN NOT MATCHED BY SOURCE AND t.id % 2 = 1 AND t.id < {limit} THEN DELETE "
                "WHEN NOT MATCHED BY SOURCE AND t.id % 2 = 1 THEN UPDATE SET n = -t.n"
            ),
            merged | unmatched,
        ),
        "overwrite": (
            "INSERT OVERWRITE jjq.t SELECT id + 1, race(n) FROM jjq.t",
            dict.fromkeys(rows) | {key + 1: n for key, n in rows.items()},
        ),
        "replace where": (
            f"INSERT INTO jjq.t REPLACE WHERE id < {limit} {select({0: limit})}",
            dict.fromkeys(low) | {0: limit},
        ),
        "truncate": ("TRUNCATE TABLE jjq.t", dict.fromkeys(rows)),
        "undo": (
            f"INSERT OVERWRITE jjq.t SELECT id, race(n) FROM jjq.t TIMESTAMP AS OF '{past[0].isoformat()}'",
            dict.fromkeys(rows) | past[1],
        ),
    }[kind]


def plain_statement(kind, rows, new, limit):
    """Returns a statement and the rows after it."""
    own, kept = f"SELECT id, race(n) n FROM jjq.t WHERE id < {limit}", [each for each in rows if each[0] < limit]
    return {
        "insert missing": (
            f"MERGE INTO jjq.t t USING ({select(new)}) s ON t.id = s.id WHEN NOT MATCHED THEN INSERT *",
            rows + [each for each in new.items() if each[0] not in dict(rows)],
        ),
        "overwrite": (f"INSERT OVERWRITE jjq.t {own}", kept),
        "truncate": ("TRUNCATE TABLE jjq.t", []),
        "replace": (f"CREATE OR REPLACE TABLE jjq.t AS {own}", kept),
    }[kind]


def select(rows):
    return f"SELECT id, race(n) n FROM VALUES {', '.join(f'({key}L, {n}L)' for key, n in rows.items())} v(id, n)"


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.exhaustive)])
def store(request, spark, tmp_path):
    with request.getfixturevalue("shared").open() if request.param == "shared" else jjq.open(tmp_path / "s") as opened:
        register_catalog(spark, **{"url" if request.param == "shared" else "path": opened.location})
        yield opened


@pytest.fixture
def draw(request):
    return random.Random(f"{request.config.option.sample_seed} {request.node.name}")


@pytest.fixture
def execute(spark, store, tmp_path):
    """Runs a statement, whose first call of `race` pushes `rival`. Returns the pushed rows, and whether it conflicted."""
    location, pending = store.location, tmp_path / "pending"

    def run(statement, rival):
        def race(value):
            try:
                pending.unlink()
            except FileNotFoundError:
                return value
            with jjq.open(location, maintenance=False) as other:
                other.topic("t").push_many([{"id": key, "n": n} for key, n in rival.items()])
            return value

        pending.touch()
        spark.udf.register("race", race, "long")
        conflicted = False
        try:
            spark.sql(statement)
        except Exception as error:
            if not (conflicted := "CommitConflict" in str(error)):
                raise
        return {} if pending.exists() else rival, conflicted

    return run


def random_rows(draw, count):
    return {key: draw.randrange(100) for key in draw.sample(KEYS, count)}


def steps(draw, kinds):
    """Each kind of statement in random order, once alone and once with a rival row."""
    both = [(kind, random_rows(draw, rivals)) for kind in kinds for rivals in (0, 1)]
    return draw.sample(both, len(both))


def push(store, rows):
    store.topic("t").push_many([{"id": key, "n": n} for key, n in rows.items()])
    return rows


def stored(store):
    topic = store.topic("t")
    return sorted((row["id"], row["n"]) for row in topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist())


def test_a_keyed_table_equals_the_model(spark, store, draw, execute):
    store.create_topic("t", schema={"id": int, "n": int}, key="id", partitions=3)
    model, history = {}, []
    for kind, rival in steps(draw, KEYED):
        model |= push(store, random_rows(draw, 3))
        assert stored(store) == sorted(model.items())
        history.append((datetime.fromtimestamp(store.backend.now_us() / 1e6, UTC), dict(model)))
        statement, changes = keyed_statement(
            kind, model, random_rows(draw, 4), draw.randint(2, 6), draw.choice(history)
        )
        pushed, conflicted = execute(statement, rival)
        assert conflicted == bool(pushed.keys() & changes.keys()), (statement, pushed)
        model = {key: n for key, n in (model | pushed | ({} if conflicted else changes)).items() if n is not None}
        assert stored(store) == sorted(model.items()), (statement, pushed)
    assert sorted(map(tuple, spark.table("jjq.t").collect())) == sorted(model.items())


def test_a_table_without_a_key_equals_the_model(spark, store, draw, execute):
    store.create_topic("t", schema={"id": int, "n": int}, partitions=3)
    model = []
    for kind, rival in steps(draw, PLAIN):
        model += push(store, random_rows(draw, 3)).items()
        statement, after = plain_statement(kind, model, random_rows(draw, 4), draw.randint(4, 7))
        pushed, conflicted = execute(statement, rival)
        assert conflicted == (bool(pushed) and kind != "insert missing"), (statement, pushed)
        model = [*(model if conflicted else after), *pushed.items()]
        assert stored(store) == sorted(model), (statement, pushed)
    assert sorted(map(tuple, spark.table("jjq.t").collect())) == sorted(model)
