"""`jjq maintain --follow`: a service that only maintains a store."""

import contextlib
import time
from collections.abc import Iterator

from jjq.base.checks import check_int
from jjq.errors import InvalidArgument, JjqError
from jjq.server.operations.internals import start_maintenance
from jjq.store import Store


def run(store: Store) -> None:
    """Run until interrupted. Raises JjqError if maintenance ends unexpectedly, so that a supervisor restarts it."""
    is_alive = start_maintenance(store)
    while is_alive():
        time.sleep(1)
    raise JjqError("maintenance ended unexpectedly; check the log and restart the command")


@contextlib.contextmanager
def serve_metrics(host: str, port: int) -> Iterator[str]:
    """Serve this process's metrics, which name no topic, without TLS or tokens. Yields their URL."""
    check_int(port, "--metrics-port", 0, 65535)
    try:
        from prometheus_client import CollectorRegistry, start_http_server  # noqa: PLC0415

        from jjq.server.process_metrics import ProcessMetrics  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise InvalidArgument("--metrics-port needs prometheus-client; run `pip install prometheus-client`") from error
    registry = CollectorRegistry()
    registry.register(ProcessMetrics())
    try:
        server, _ = start_http_server(port, host, registry)
    except OSError as error:
        raise InvalidArgument(
            f"cannot listen on {host}:{port}: {error.strerror}; use another --metrics-host or --metrics-port"
        ) from error
    with server:
        try:
            yield f"http://{f'[{host}]' if ':' in host else host}:{server.server_port}/metrics"
        finally:
            server.shutdown()
