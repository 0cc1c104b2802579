"""Reverting one commit, and bringing back deleted keys, beside later writes."""

import json
from typing import Any

from support import Client, equal

SPACE = "--keyspace DEFAULT"


def write(api: Client, **values: str | None) -> str:
    pairs = {api.prefix + name: value for name, value in values.items()}
    puts = [{"key": key, "value": value} for key, value in pairs.items() if value is not None]
    return api.txn(put=puts, delete=[key for key, value in pairs.items() if value is None])["version"]


def state(api: Client) -> dict[str, str]:
    pairs = api.scan("txn", f"prefix={api.prefix}")
    return {key.removeprefix(api.prefix): value for key, value in pairs.items()}


def run(api: Client, command: str) -> Any:
    return json.loads(api.strata(f"{command} {SPACE} --prefix {api.prefix} --format json"))


def names(api: Client, listed: Any) -> str:
    return "".join(key.removeprefix(api.prefix) for key in listed["keys"])


def test_commit_is_found_shown_reverted_and_taken_back(api: Client) -> None:
    write(api, a="1", b="1")
    write(api, c="1", d="1", e="1")
    mistake = write(api, a="0", b="0", c=None, d=None, e="0", f="0")
    write(api, b="2", d="2", g="2")
    write(api, d=None, e=None)
    [found] = run(api, "txn history --min-keys 4")["items"]
    equal(found["version"], mistake)
    shown = run(api, f"txn show {mistake}")["items"]
    equal(
        [(item["before"], item["after"], item["now"], item["changed_since"]) for item in shown],
        [
            ("1", "0", "0", False),
            ("1", "0", "2", True),
            ("1", None, None, False),
            ("1", None, None, True),
            ("1", "0", None, True),
            (None, "0", "0", False),
        ],
    )
    damaged = state(api)
    planned = run(api, f"undo --commit {mistake} --dry-run")
    equal([names(api, planned[kind]) for kind in ("restored", "changed_since")], ["acf", "bde"])
    equal(state(api), damaged)
    api.strata(found["revert"].removeprefix("strata ") + " --yes")
    equal(state(api), {"a": "1", "b": "2", "c": "1", "g": "2"})
    done = run(api, f"undo --commit {mistake} --overwrite --yes")
    equal(state(api), dict.fromkeys("abcde", "1") | {"g": "2"})
    api.strata(done["undo"].removeprefix("strata ") + " --yes")
    equal(state(api), {"a": "1", "b": "2", "c": "1", "g": "2"})


def test_only_deleted_keys_come_back(api: Client) -> None:
    write(api, **dict.fromkeys("abcdef", "1"))
    lock = f"lock/{api.prefix}lock"
    token = api.expect(200, "POST", lock, {"owner": "me", "ttl": 3600}).body["token"]
    write(api, a=None, b=None)
    write(api, c=None, d=None)
    api.expect(204, "DELETE", f"{lock}?token={token}")
    write(api, b="2", e="2", g="2")
    before = run(api, "txn history")["most_deletions"]["before"]
    equal(names(api, run(api, f"undo --to {before} --only-deleted --dry-run")["restored"]), "acd")
    run(api, f"undo --to {before} --only-deleted --yes")
    equal(state(api), dict.fromkeys("acdf", "1") | dict.fromkeys("beg", "2"))
