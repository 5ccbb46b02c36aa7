"""PgBouncer in front of the tests' Postgres."""

import os
import shutil

from support.services import Postgres, Server


class PgBouncer(Server):
    """It uses its connections to Postgres in turn, as a busy pool does."""

    user = Postgres.user

    def __init__(self, postgres, mode, size=3):
        super().__init__()
        (self.directory / "pgbouncer.ini").write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={postgres.port} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            f"auth_type = any\npool_mode = {mode}\nserver_round_robin = 1\n"
            f"default_pool_size = {size}\nmin_pool_size = {size}\n"
        )
        for path in [self.directory, *self.directory.iterdir()] if self.user else []:
            shutil.chown(path, self.user)
        self.command = [shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin"), "pgbouncer.ini"]
        self.url = f"postgres://postgres@127.0.0.1:{self.port}/postgres"
