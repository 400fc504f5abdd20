"""MySQL on loopback, with a binary log, the database `shop`, and a root user without a password."""

import subprocess

from tests.support.services import HOST, Server


class MySql(Server):
    program = "mysqld"
    refuses_root = True

    def _run(self, *command: object) -> str:
        done = subprocess.run(command, capture_output=True, text=True, check=False, **self._process_options())
        if done.returncode:
            raise ChildProcessError(done.stderr or done.stdout)
        return done.stdout

    def arguments(self) -> list[str]:
        files = [f"--datadir={self.directory}/data", f"--socket={self.directory}/socket", "--secure-file-priv=NULL"]
        network = [f"--bind-address={HOST}", f"--port={self.port}", "--loose-mysqlx=OFF", "--default-time-zone=+00:00"]
        return ["--no-defaults", *files, *network, "--sync-binlog=0", "--innodb-flush-log-at-trx-commit=0"]

    def prepare(self) -> None:
        self._run(self.executable, *self.arguments(), "--initialize-insecure")

    def is_ready(self) -> bool:
        self.sql("CREATE DATABASE IF NOT EXISTS shop", database="mysql")
        return True

    def sql(self, *statements: str, database: str = "shop") -> list[list[str]]:
        """Run statements, and return their rows as text."""
        client = [self.executable.with_name("mysql"), "--no-defaults", f"-h{HOST}", f"-P{self.port}", "-uroot"]
        output = self._run(*client, "--default-character-set=utf8mb4", "-BN", "-e", ";".join(statements), database)
        return [line.split("\t") for line in output.splitlines()]
