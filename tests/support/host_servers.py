"""PostgreSQL and MinIO for a shared store, on the host `servers` of a network."""

from tests.support import services
from tests.support.hosts import HOME, WORK
from tests.support.shared import wait_until

STORE, PASSWORD = "postgresql://app@servers/events", "dummy-password"
S3 = "servers:9000"
DATA = f"s3://{services.BUCKET}/store?endpoint_override={S3}&scheme=http&region={services.REGION}"


def start_servers(host, postgres, minio):
    host.environment |= services.MINIO_SETTINGS | {"PGHOST": "/tmp", "PGUSER": "postgres", "PGDATA": "postgres"}
    host.environment["PATH"] = f"{postgres.parent}:{host.environment['PATH']}"
    host.run("mkdir", "-p", f"minio/{services.BUCKET}")
    s3 = host.start("minio", minio, "server", "minio", "--address", S3)
    host.run("initdb", "-U", "postgres", "-E", "UTF8", "--no-locale", "--no-sync", user="nobody")
    host.write(f"{WORK}/postgres/pg_hba.conf", "local all all trust\nhost events app samenet scram-sha-256\n", 0o600)
    settings = ("--listen_addresses=servers", "--unix_socket_directories=/tmp", "--fsync=off")
    server = host.start("postgres", postgres, *settings, user="nobody")
    wait_until(lambda: "ready to accept connections" in server.output() and "API:" in s3.output())
    host.run("psql", "-c", f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'", "-c", "CREATE DATABASE events OWNER app")
    host.environment["PGDATABASE"] = "events"


def give_credentials(host):
    host.environment |= {k: v for k, v in services.DUMMY_CREDENTIALS.items() if k.startswith("AWS_")}
    host.write(f"{HOME}/.pgpass", f"servers:5432:events:app:{PASSWORD}\n", 0o600)
