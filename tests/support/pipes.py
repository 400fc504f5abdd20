"""Creates pipes, feeds their sources and reads their targets."""

from tests.pipes.decoding import encoded

TIME = 1_700_000_000_000_000
AT = {"at": "timestamp"}


def source_of(store, *values, **settings):
    topic = store.create_topic("orders", sync="none", timestamps="producer", **settings)
    push(topic, *values)
    return topic


def push(topic, *values, **options):
    for each in values:
        topic.push(encoded(each), **{"partition": 0} | options)


def column(store, name="id", topic="table"):
    found = store.topic(topic)
    return found.read(latest_by_key=bool(found.key)).read_all()[name].to_pylist()


def records(store, topic):
    return store.topic(topic).read(metadata=["_partition", "_timestamp", "_key", "_headers"]).read_all().to_pylist()


def headers(row):
    return {each["key"]: each["value"] for each in row["_headers"]}


def progress(store, name="table"):
    [found] = store.run_pipes([name])
    return found.state, found.lag, found.rows, found.dead


def piped(store, *values, **settings):
    source = source_of(store, *values, segment_rows=2)
    store.create_pipe("orders", "table", **settings)
    store.run_pipes()
    return source


def drafts(store):
    return [each.name for each in store.context.catalog.topics() if each.name.startswith("#new")]


def mirror(store, **settings):
    store.create_pipe("events", "orders", format="debezium", **settings)


def rows(store):
    assert [pipe.problem for pipe in store.run_pipes() if pipe.problem] == []
    table = store.topic("orders").table()
    names = [name for name in table.column_names if not name.startswith(("_source", "__lsn"))]
    return sorted(tuple(row.values()) for row in table.select(names).to_pylist())


def follow(store, advice, **settings):
    [pipe] = store.run_pipes()
    assert (pipe.state, advice in pipe.problem) == ("stopped", True), pipe.problem
    store.alter_pipe("orders", **settings)
    store.resume_pipe("orders", skip=not settings)
