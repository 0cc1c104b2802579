"""Waits and lists of locks under grants and quotas. Needs the same users as `users`."""

from locks import holders, queued, waiting
from support import Client, equal, eventually
from users import user


def test_prefix_grant_covers_the_queue_and_hides_other_locks(api: Client) -> None:
    key = f"alice/{api.prefix}"
    alice, bob = user(api, "alice"), user(api, "bob")
    token = alice.expect(200, "POST", f"lock/{key}", {"owner": "a", "ttl": 900}).body["token"]
    bob.expect("denied", "POST", f"lock/{key}", {"owner": "b", "ttl": 900, "wait": 60})
    equal(holders(alice, key), {key: None})
    bob.expect("denied", "GET", f"lock?prefix={key}")
    equal(key in holders(bob, ""), False)
    with waiting(alice, key, "b") as response:
        alice.expect(204, "DELETE", f"lock/{key}?token={token}")
        equal(response().outcome, 200)


def test_waits_and_expiry_continue_under_an_exceeded_quota(api: Client) -> None:
    keyspace = api.prefix.strip("/")
    api.strata(f"keyspace create {keyspace}")
    api.strata(f"user grant alice --keyspace {keyspace}")
    alice = user(api, "alice", keyspace)
    alice.wait_for(200, "POST", "lock/dead", {"owner": "a", "ttl": 10})
    alice.expect(200, "POST", "lock/held", {"owner": "a", "ttl": 900})
    api.strata(f"quota set 1B --keyspace {keyspace}")
    alice.wait_for("quota", "PUT", "txn/k", b"v")
    alice.expect("lock-held", "POST", "lock/held", {"owner": "b", "ttl": 900, "wait": 1})
    equal(queued(alice, "held"), 0)
    eventually(lambda: alice.send("GET", "txn/dead").outcome == "not-found")
