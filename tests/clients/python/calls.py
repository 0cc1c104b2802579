"""Makes every raw call of a published Python client against a cluster:

    calls.py tikv-python|tikv-client PD...

A line is printed for each step. After "written", tikv-client waits for a line or the end of its input.
"""

import os
import re
import sys
import time

KEY_BYTES_MAX = 8 << 10  # store.max-key-size
ENTRY_BYTES_MAX = 8 << 20  # raft.max-entry-size, with some bytes around a value
MANY = 10_000
HANG_SECONDS = 120
# What tikv-client reports if the cluster is slow. Its timeout and its retries cannot be configured.
SLOW = re.compile(r"Timeout expired|DeadlineExceeded|ServerIsBusy|UndeterminedResult"
                  r"|LeaderNotFound|Leader of region")


def expect(holds, words):
    """An assert that python -O keeps."""
    if not holds:
        sys.exit(f"failed: {words}")


def refused(call):
    """True if the server or the client refuses a call."""
    try:
        call()
    except Exception:  # Each client has errors of its own.
        return True
    return False


def patiently(call, *arguments, **options):
    """Repeats an idempotent call while the cluster is too slow for it, except under `make soak`."""
    until = time.monotonic() + (0 if "STRATA_SOAK" in os.environ else HANG_SECONDS)
    while True:
        try:
            return call(*arguments, **options)
        except Exception as error:  # The client has no exception classes.
            if not SLOW.search(str(error)) or time.monotonic() >= until:
                raise
            print(f"repeating after: {error}", flush=True)
            time.sleep(0.1)


def many_pairs():
    """Keys over all regions, in order."""
    step = 65536 // MANY
    return {(place * step).to_bytes(2, "big") + b"/many": b"%d" % place for place in range(MANY)}


def tikv_python(nodes):
    import tikv

    with tikv.RawClient(nodes, timeout=60) as client:
        key = b"single"
        for value in (b"one", b"", b"two"):
            client.put(key, value)
            expect(client.get(key) == value, f"{value!r} does not come back")
        client.delete(key)
        expect(client.get(key) is None, "a deleted key is there")
        print("single keys", flush=True)

        longest, largest = b"k" * KEY_BYTES_MAX, b"v" * (ENTRY_BYTES_MAX - KEY_BYTES_MAX - 1024)
        client.put(longest, largest)
        expect(client.get(longest) == largest, "the largest value is another one")
        client.delete(longest)
        expect(refused(lambda: client.put(longest + b"k", b"v")), "too long a key is taken")
        expect(refused(lambda: client.put(b"k", b"v" * ENTRY_BYTES_MAX)), "too large a value is taken")
        print("limits", flush=True)

        client.put(key, b"short", ttl=1)
        client.put(b"long", b"long", ttl=1000)
        expect(0 < client.ttl(b"long") <= 1000, "the time to live is another one")
        until = time.monotonic() + 60
        while client.get(key) is not None:
            expect(time.monotonic() < until, "a key with a second to live is there after a minute")
            time.sleep(0.1)
        client.delete(b"long")
        print("time to live", flush=True)

        with tikv.RawClient(nodes, timeout=60, atomic=True) as atomic:
            expect(atomic.compare_and_swap(key, None, b"a").swapped, "an absent key is not swapped")
            expect(not atomic.compare_and_swap(key, b"b", b"c").swapped, "another value is swapped")
            expect(atomic.compare_and_swap(key, b"a", b"c").swapped, "the value is not swapped")
            expect(atomic.get(key) == b"c", "the swapped value is another one")
            atomic.delete(key)
        print("compare and swap", flush=True)

        client.delete_range(b"")
        pairs = many_pairs()
        client.put_many(pairs)
        expect(client.get_many(pairs) == pairs, "other pairs come back")
        expect(dict(client.scan()) == pairs, "a scan finds other pairs")
        expect(list(client.scan_keys()) == list(pairs), "a scan finds other keys")
        expect(client.checksum().keys == MANY, "the checksum counts other pairs")
        part = list(pairs)[100:9_000]
        expect([k for k, _ in client.scan(part[0], part[-1])] == part[:-1], "a part is another one")
        client.delete_many(part)
        client.delete_range(b"")
        expect(list(client.scan_keys()) == [], "deleted keys are there")
        print("many keys", flush=True)

        # More than 32 MiB in pages of the client's own size.
        documents = {b"doc/%04d" % place: os.urandom(100 << 10) for place in range(100)}
        client.put_many(documents)
        expect(dict(client.scan(prefix=b"doc/")) == documents, "other documents come back")
        client.delete_range(prefix=b"doc/")
        print("large values", flush=True)


def tikv_client(nodes):
    from tikv_client import RawClient

    client = patiently(RawClient.connect, nodes)
    patiently(client.put, b"single", b"one")
    expect(patiently(client.get, b"single") == b"one", "the value does not come back")
    patiently(client.delete, b"single")
    expect(patiently(client.get, b"single") is None, "a deleted key is there")
    print("single keys", flush=True)

    pairs = many_pairs()
    patiently(client.batch_put, pairs)
    # Its scan fails in a region that was merged. The test stops merging here, and the
    # batch get refreshes the client's regions.
    print("written", flush=True)
    sys.stdin.readline()
    found = dict(patiently(client.batch_get, list(pairs)))
    expect(found == pairs, "other pairs come back")
    first, last = list(pairs)[0], list(pairs)[999]
    scanned = patiently(client.scan, first, last, 2_000, include_end=True)
    expect(len(scanned) == 1_000, "a scan finds others")
    expect(len(patiently(client.scan_keys, first, last, 10)) == 10, "a scan passes its limit")
    patiently(client.batch_delete, list(pairs)[:10])
    patiently(client.delete_range, b"\x00", b"\xff\xff\xff")
    expect(patiently(client.get, last) is None, "a key of a deleted range is there")
    print("many keys", flush=True)


{"tikv-python": tikv_python, "tikv-client": tikv_client}[sys.argv[1]](sys.argv[2:])
print("all calls are right", flush=True)
if sys.argv[1] == "tikv-client":
    # Its threads go on while Python takes itself apart at the end, which now and then ends in a
    # segmentation fault: a fault of that client, after the last call.
    os._exit(0)
