"""An operator aborts a transaction over HTTP."""

import httpx

from tests.support.brokers import create_token_secret
from tests.support.kafka_requests import column, holding


def test_abort_over_http_needs_admin_permission_on_the_held_topics(serve, tmp_path):
    broker = serve(http=True, http_port=0)
    holding(broker)
    writer, admin = (create_token_secret(tmp_path / "store", right, **{right: "t"}) for right in ("write", "admin"))

    def abort(token):
        headers = {"Authorization": f"Bearer {token}"}
        return httpx.post(f"{broker.http}/api/transactions/job/abort", headers=headers, trust_env=False)

    assert abort(writer).status_code == 403
    assert abort(admin).json() == {"aborted": True}
    assert (column(broker.store), broker.store.stats()["transactions"]) == ([1, 2], [])
