"""Uses the client that tests/http_api/generated.py generates: main.py URL PREFIX."""

import sys

import openapi_client as c  # type: ignore[import-not-found]

url, prefix = sys.argv[1:]
api = c.DefaultApi(c.ApiClient(c.Configuration(host=url)))
SPACE = {"keyspace": "DEFAULT"}
VALUE = b"\xff\x00"

key = f"{prefix}a/../b"
api.txn_put_by_query(key, body=VALUE, if_none_match="*", **SPACE)
assert api.txn_get_by_query(key, **SPACE) == VALUE
api.kv_put(prefix, body=VALUE, **SPACE)
assert api.kv_get(prefix, **SPACE) == VALUE

text, binary = c.Bytes(f"{prefix}text"), c.Bytes(f"{prefix}binary")
found, absent = api.txn(c.TxnRequest(c.TxnRead(get=[c.Bytes(key), text])), **SPACE).items
assert found.value.actual_instance.hex == VALUE.hex(), found
assert (absent.value, absent.version) == (None, None), absent

checks = [c.Check(c.VersionCheck(key=item.key, version=item.version)) for item in (found, absent)]
puts = [c.Put(key=text, value=c.Bytes("é")), c.Put(key=binary, value=c.Bytes(c.Hex(hex="fe01")))]
write = c.TxnRequest(c.TxnWrite(check=checks, put=puts))
version = api.txn(write, **SPACE).version
try:
    api.txn(write, **SPACE)
    sys.exit("the check for an absent key has passed twice")
except c.ApiException as error:
    assert (error.status, error.data.code, error.data.failed) == (412, "check-failed", [1]), error
    [current] = error.data.current
    assert (current.value.actual_instance, current.version) == ("é", version), current

page = api.txn_scan(prefix=prefix, **SPACE)
assert (len(page.items), page.next) == (3, None), page
