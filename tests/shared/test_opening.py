"""Creating and opening a shared store, and the errors for a wrong URL, privilege or format."""

import errno
import traceback
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

import jjq
from jjq.postgres.connection import Connection
from jjq.postgres.url import DatabaseUrl
from tests.support.ports import free_port

slow = pytest.mark.slow
PASSWORD = "s3cret"


def displayed(error: BaseException) -> str:
    return "".join(traceback.format_exception(error)) + repr(vars(error))


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://me:{0}@{1}/db",
        "postgres://{1}/db?password={0}&sslmode=disable",
        "postgresql://{1}/db?sslpassword={0}",
        "postgresql://{1}/db?pass%77ord={0}",
        "postgresql://{1}/db?password=a&{0}",
        "postgresql://{1}?password={0}@{0}",
        "postgresql://me:{0}@{0}@{1}/db",
        "postgresql://me:{0}/{0}@{1}/db",
        "postgresql://me:{0}%zz@{1}/db",
        "postgresql://me:{0} {0}@{1}/db",
        "postgresql://me:{0}@[{1}/db",
        "postgresql://me:{0}@{1}/db?schema=A-B",
        "postgresql://me:{0}@{1}/db?pool_size=0",
        "postgresql://me:{0}@{1}/db?shema=x",
        "postgresql+psycopg://me:{0}@{1}/db",
        "jdbc:postgresql://{1}/db?password={0}",
        "postgresql:/me:{0}@{1}/db",
        " postgresql://me:{0}@{1}/db",
        '"postgresql://me:{0}@{1}/db"',
    ],
)
def test_errors_never_show_the_password(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for function in (jjq.open, jjq.connect):
        with pytest.raises((jjq.InvalidArgument, jjq.StoreError)) as caught:
            function(url.format(PASSWORD, f"127.0.0.1:{free_port()}"))
        assert PASSWORD not in displayed(caught.value)
    assert list(tmp_path.iterdir()) == []


def test_a_keyword_connection_string_is_not_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(jjq.InvalidArgument) as caught:
        jjq.open(f"host=127.0.0.1 dbname=db password={PASSWORD}")
    assert PASSWORD not in displayed(caught.value)
    assert list(tmp_path.iterdir()) == []
    for path in ("host=a/user=b", "./host=a user=b", "host=a user=b"):
        with jjq.open(path, maintenance=False) as store:
            assert store.path == tmp_path / path


def test_own_options_are_separated_from_libpq_options():
    url = DatabaseUrl.parse("postgresql://me:a%40b@one:1,two:2/db?schema=q&sslmode=require&max_backlog_bytes=2MiB")
    assert (url.schema, url.max_backlog_bytes) == ("q", 2 << 20)
    assert url.parameters.items() >= {"password": "a@b", "host": "one,two", "sslmode": "require"}.items()
    assert url.location.startswith("postgresql://me@one:1,two:2/db?")
    assert "a@b" not in repr(url)


def test_data_is_rejected_for_a_directory(tmp_path):
    with pytest.raises(jjq.InvalidArgument, match="data"):
        jjq.open(tmp_path / "store", data=tmp_path / "data")


@slow
def test_data_is_needed_only_to_create(database, bucket, tmp_path):
    for options in ({}, {"data": bucket.url, "create": False}, {"data": bucket.url, "read_only": True}):
        with pytest.raises(jjq.StoreNotFound):
            jjq.open(database.url, **options)
    with pytest.raises(jjq.ObjectStoreUnavailable):
        jjq.open(database.url, data=bucket.url.replace("jjq-test", "no-such-bucket"))
    with jjq.open(database.url, data=bucket.url) as first, jjq.open(database.url) as second:
        assert first.id == second.id
    with pytest.raises(jjq.InvalidArgument, match=bucket.prefix):
        jjq.open(database.url, data=tmp_path)
    assert database.sql("SELECT DISTINCT schemaname FROM pg_stat_user_tables") == "jjq"


@pytest.mark.sampled(1)
@slow
@pytest.mark.parametrize("provider", ["s3", "file"])
def test_concurrent_creation_gives_one_store(database, bucket, tmp_path, provider):
    def create(_):
        with jjq.open(database.url, data=bucket.url if provider == "s3" else tmp_path) as store:
            return store.id, tuple(store.verify().notes)

    with ThreadPoolExecutor(4) as pool:
        ((_, notes),) = set(pool.map(create, range(4)))
    assert notes == ()


@slow
def test_a_wrong_database_role_or_port_is_named(shared):
    port = str(free_port())
    for old, new, named in [
        (shared.database.name, "typo", '"typo" does not exist'),
        ("jjq@", "nobody@", '"nobody" does not exist'),
        (f":{shared.database.port}", f":{port}", "refused"),
    ]:
        with pytest.raises(jjq.StoreError, match=named) as caught:
            jjq.open(shared.url.replace(old, new))
        assert caught.value.retryable == (named == "refused")


@slow
def test_each_missing_privilege_is_named(database, bucket):
    role = f"{database.name}_user"
    database.sql(f"CREATE ROLE {role} LOGIN")
    url = database.url.replace("jjq@", f"{role}@")
    with pytest.raises(jjq.StoreError, match="permission denied for database"):
        jjq.open(url, data=bucket.url)
    with jjq.open(database.url, data=bucket.url) as store:
        store.create_topic("t").push(b"a")
    with pytest.raises(jjq.StoreError, match="permission denied for schema"):
        jjq.open(url)
    database.sql(f"GRANT USAGE ON SCHEMA jjq TO {role}", f"GRANT SELECT ON ALL TABLES IN SCHEMA jjq TO {role}")
    with jjq.open(url) as store:
        assert store.topic("t").read().read_all()["value"].to_pylist() == [b"a"]
        with pytest.raises(jjq.StoreError, match="permission denied for table") as caught:
            store.topic("t").push(b"b")
        assert (caught.value.details["errno"], caught.value.retryable) == (errno.EACCES, False)
        database.sql(*(f"GRANT ALL ON ALL {kind} IN SCHEMA jjq TO {role}" for kind in ("TABLES", "SEQUENCES")))
        assert store.topic("t").push(b"b").offset == 1
        assert len(store.channel("t", "c", create=True).receive(5)) == 2
    database.sql(f"CREATE SCHEMA own AUTHORIZATION {role}")
    jjq.open(f"{url}?schema=own", data=bucket.url).close()


@slow
def test_passwords_come_from_the_url_the_environment_or_a_file(shared, postgres, tmp_path, monkeypatch):
    role, rules = shared.schema, postgres.directory / "data" / "pg_hba.conf"
    rules.write_text(f"host all {role} 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
    postgres.sql("SELECT pg_reload_conf()", f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}' IN ROLE jjq")
    url = shared.url.replace("jjq@", f"{role}@")
    with pytest.raises(jjq.StoreError, match="authentication failed") as caught:
        jjq.open(url.replace("@", f":{PASSWORD}x@"))
    assert PASSWORD not in displayed(caught.value)
    with jjq.open(url.replace("@", f":{PASSWORD}@")) as store:
        assert store.location == url
        assert PASSWORD not in f"{store!r} {store.path} {store.stats()} {store.verify()}"
    (tmp_path / "passwords").touch(0o600)
    (tmp_path / "passwords").write_text(f"*:*:*:{role}:{PASSWORD}\n")
    for name, value in (("PGPASSWORD", PASSWORD), ("PGPASSFILE", str(tmp_path / "passwords"))):
        with monkeypatch.context() as patch:
            patch.setenv(name, value)
            jjq.open(url).close()


@slow
def test_a_running_process_follows_a_rewritten_password_file(shared, postgres, tmp_path):
    role, rules, passwords = shared.schema, postgres.directory / "data" / "pg_hba.conf", tmp_path / "passwords"
    rules.write_text(f"host all {role} 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
    postgres.sql("SELECT pg_reload_conf()", f"CREATE ROLE {role} LOGIN PASSWORD 'first' IN ROLE jjq")
    passwords.touch(0o600)
    passwords.write_text(f"*:*:*:{role}:first\n")
    with jjq.open(shared.url_with(passfile=passwords).replace("jjq@", f"{role}@"), maintenance=False) as store:
        topic = store.create_topic("t")
        postgres.sql(f"ALTER ROLE {role} PASSWORD 'second'")
        postgres.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'")
        with pytest.raises(jjq.StoreError) as caught:
            topic.offsets()
        assert caught.value.details["errno"] == errno.EACCES
        passwords.write_text(f"*:*:*:{role}:second\n")
        assert topic.push(b"a").offset == 0


@slow
def test_a_newer_format_stops_opening_and_writing(shared):
    store = shared.open()
    topic = store.create_topic("t")
    topic.push(b"a")
    shared.sql("UPDATE store SET format = 99")
    for call in (shared.open, lambda: topic.push(b"b"), lambda: store.create_topic("u")):
        with pytest.raises(jjq.StoreFormat, match="99"):
            call()


@slow
def test_a_schema_with_other_tables_is_left_alone(database, bucket):
    database.sql("CREATE TABLE public.orders (id int)")
    with pytest.raises(jjq.StoreFormat, match="orders"):
        jjq.open(f"{database.url}?schema=public", data=bucket.url)


@slow
def test_a_handle_does_not_write_to_a_replacement_store(shared):
    old = shared.open()
    shared.sql(f"DROP SCHEMA {shared.schema} CASCADE")
    with jjq.open(shared.url, data=shared.bucket.url) as new:
        with pytest.raises(jjq.StoreError):
            old.create_topic("t")
        assert new.topics() == []


@pytest.mark.parametrize(
    "form",
    [
        "Host=127.0.0.1;Username=me;Password={};Database=db",
        "Server=127.0.0.1; User Id=me; Password = {};",
        "Pooling=true;Data Source=127.0.0.1;PWD={}",
        "Driver={{PostgreSQL Unicode}};Server=127.0.0.1;Pwd={}",
        "pgsql:host=127.0.0.1;password={}",
        "application_name=x host = /run/postgresql password = '{}'",
        "password={}",
        "jdbc:postgresql:db?user=me&password={}",
        "jdbc:postgresql://127.0.0.1/db?user=me&password={}",
        "jdbc:sqlserver://127.0.0.1;user=me;password={}",
    ],
)
def test_other_forms_of_connection_string_are_refused_without_showing_the_password(tmp_path, monkeypatch, form):
    monkeypatch.chdir(tmp_path)
    for use in (jjq.open, jjq.connect):
        with pytest.raises(jjq.InvalidArgument) as caught:
            use(form.format(PASSWORD))
        assert PASSWORD not in displayed(caught.value)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.sampled(1)
@slow
@pytest.mark.parametrize(
    "refusal",
    [
        "sorry, too many clients already",
        "no more connections allowed (max_client_conn)",
        "Max client connections reached",
        "(EMAXCONN) max client connections reached, limit: 200",
        "(EMAXCONNSESSION) max clients reached in session mode",
    ],
)
def test_opening_waits_for_a_full_server_or_pooler(shared, monkeypatch, refusal):
    connect, refusals = Connection.connect, [refusal] * 2

    def refuse_at_first(**options):
        if refusals:
            raise psycopg.OperationalError(f"connection failed: FATAL:  {refusals.pop()}")
        return connect(**options)

    monkeypatch.setattr(Connection, "connect", refuse_at_first)
    assert (shared.open().topics(), refusals) == ([], [])
