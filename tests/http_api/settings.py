"""Needs a new cluster, not of `strata up`, with `balancer.invalid` in `server.http-hosts`."""

from dataclasses import replace

from pages import browse
from support import Client, routes


def test_settings_decide_what_is_served(api: Client) -> None:
    for _ in range(2):
        for route in routes(api.prefix):
            api.expect("disabled", *route)
        for page in (browse(api), browse(api, key="k"), browse(api, history="true")):
            assert page.status == 403 and "the HTTP API is off" in page.text, page.text
        api.switch("on")
        api.switch("off")
    api.switch("on")
    api.expect("not-found", "GET", "kv/absent", None, {"Host": "balancer.invalid:80"})
    api.strata("cluster set api-v1 raw")
    v1 = replace(api, keyspace=None)
    v1.wait_for("api-v1-raw", "PUT", "txn/k", b"v")
    v1.wait_for("api-v1-raw", "POST", "lock/k", {"owner": "me", "ttl": 5})
    v1.wait_for(204, "PUT", "kv/k", b"v")
    assert browse(v1).entries() == ["k"]
