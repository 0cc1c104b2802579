"""Runs optimistic and pessimistic transactions with the Python package tikv-client:

    transactions.py calls|bank|commits|rollback|leftover|exited PD...

The bank prints "progress" after some transfers, and again for each such line of its input.
Commits writes a new key for each line of its input.
For rollback, leftover and exited, the test sends some requests of a transaction itself.
"""

import asyncio
import contextlib
import os
import random
import re
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from tikv_client.asynchronous import TransactionClient  # type: ignore[import-not-found]

T = TypeVar("T")

# The test splits regions at every thousandth key, and between the accounts.
KEYS_PER_REGION = 1000
REGIONS = 4
ACCOUNTS = [b"account-%02d" % number for number in range(40)]
MISUSED = [b"key-0100", b"key-1100"]
OPENING_BALANCE = 100
STEPS_PER_REPORT = 5  # Successes of each worker between two lines "progress".
HANG_SECONDS = 120
PAUSE_SECONDS = 0.02
# The client's timeout and its retries cannot be configured.
SLOW = re.compile(
    r"Timeout expired|DeadlineExceeded|ServerIsBusy|Leader of region|resolve lock|ResolveLock"
)
# The errors of a commit that prove that it has failed.
FAILED = re.compile(r"WriteConflict|AlreadyExist|resolve lock|ResolveLock")


def expect(holds: bool, what: str) -> None:
    """An assert that python -O keeps."""
    if not holds:
        raise AssertionError(what)


async def expect_error(pattern: str, call: Awaitable[object]) -> re.Match[str]:
    try:
        await call
    except Exception as error:
        if found := re.search(pattern, str(error)):
            return found
        raise
    raise AssertionError(f"no error with {pattern}")


async def patiently(call: Callable[[], Awaitable[T]]) -> T:
    """Repeats an idempotent call while the cluster is slow or a lock has not expired."""
    until = time.monotonic() + HANG_SECONDS
    while True:
        try:
            return await call()
        except Exception as error:
            if not SLOW.search(str(error)) or time.monotonic() >= until:
                raise
            await asyncio.sleep(PAUSE_SECONDS)


def key(number: int) -> bytes:
    return b"key-%04d" % number


def spread(offset: int) -> list[bytes]:
    """One key in each region."""
    return [key(region * KEYS_PER_REGION + offset) for region in range(REGIONS)]


@contextlib.asynccontextmanager
async def transaction(client: Any, pessimistic: bool) -> AsyncIterator[Any]:
    """Commits at the end of the block. Rolls back after an error, as docs/clients.md advises."""
    txn = await client.begin(pessimistic)
    committing = False
    try:
        yield txn
        committing = True
        await txn.commit()
    except Exception as error:
        if pessimistic or not committing or FAILED.search(str(error)):
            with contextlib.suppress(Exception):
                await txn.rollback()
        raise


async def write(client: Any, pessimistic: bool, keys: list[bytes], value: bytes | None) -> None:
    """Commits one value under all keys. None deletes them."""

    async def attempt() -> None:
        async with transaction(client, pessimistic) as txn:
            for name in keys:
                await (txn.delete(name) if value is None else txn.put(name, value))

    await patiently(attempt)


async def expect_value(
    client: Any, keys: list[bytes], value: bytes | None, timestamp: int | None = None
) -> None:
    at = timestamp or await client.current_timestamp()
    found = await patiently(lambda: client.snapshot(at, False).batch_get(keys))
    expected = {} if value is None else dict.fromkeys(keys, value)
    expect(dict(found) == expected, f"batch get of {keys[:REGIONS]}: {found!r:.200}")
    single = await patiently(lambda: client.snapshot(at, False).get(keys[0]))
    expect(single == value, f"get of {keys[0]!r}: {single!r:.200}")


async def reads_and_writes(client: Any, pessimistic: bool) -> None:
    keys = spread(1)
    # Values of up to 255 bytes are stored in the lock and in the commit record.
    for size in (0, 255, 256, 100_000):
        await write(client, pessimistic, keys, b"v" * size)
        written = await client.current_timestamp()
        await write(client, pessimistic, keys, None)
        await expect_value(client, keys, b"v" * size, written)
        await expect_value(client, keys, None)


async def inserts(client: Any, pessimistic: bool) -> None:
    async def insert(value: bytes) -> None:
        async with transaction(client, pessimistic) as txn:
            await txn.insert(key(2), value)

    await insert(b"first")
    await expect_error("AlreadyExist", insert(b"second"))
    await expect_value(client, [key(2)], b"first")
    await write(client, pessimistic, [key(2)], None)


async def conflicts(client: Any) -> None:
    keys = spread(3)
    loser = await client.begin(False)
    await write(client, False, keys[-1:], b"winner")
    for name in keys:
        await loser.put(name, b"loser")
    await expect_error("WriteConflict", loser.commit())
    # Nothing rolls the loser back: the next writer has to resolve its locks.
    await write(client, False, keys, b"next")
    await expect_value(client, keys, b"next")


async def deadlock(client: Any) -> None:
    keys = spread(4)[:2]
    txns = [await client.begin(True) for _ in keys]
    for txn, name in zip(txns, keys):
        await txn.put(name, b"v")

    async def cross(txn: Any, name: bytes) -> None:
        try:
            await txn.get_for_update(name)
        finally:
            await txn.rollback()

    results = await asyncio.gather(*map(cross, txns, reversed(keys)), return_exceptions=True)
    errors = [str(result) for result in results if result]
    expect(bool(errors) and all("Deadlock {" in error for error in errors), f"deadlock: {errors}")


async def large_transaction(client: Any) -> None:
    keys = [key(number) for number in range(REGIONS * KEYS_PER_REGION)]
    await write(client, False, keys, b"v")
    await expect_value(client, keys, b"v")
    snapshot = client.snapshot(await client.current_timestamp(), False)
    found = await patiently(lambda: snapshot.scan(keys[500], keys[3500], len(keys)))
    expect(found == [(name, b"v") for name in keys[500:3500]], "the pairs of a scan")
    found = await patiently(lambda: snapshot.scan_keys(keys[995], keys[3500], 10))
    expect(found == keys[995:1005], f"a scan with a limit: {found}")


async def calls(endpoints: list[str]) -> None:
    client = await TransactionClient.connect(endpoints)
    for pessimistic in (False, True):
        await reads_and_writes(client, pessimistic)
        await inserts(client, pessimistic)
    await conflicts(client)
    await deadlock(client)
    await large_transaction(client)
    print("all transactions are correct", flush=True)


async def read_line() -> str:
    return (await asyncio.to_thread(sys.stdin.readline)).strip()


async def rollback(endpoints: list[str]) -> None:
    """Rolls back after a failed commit whose primary key is committed."""
    client = await TransactionClient.connect(endpoints)
    txn = await client.begin(False)
    # Only a write conflict reveals the start timestamp. One on every key leaves no lock.
    await write(client, False, MISUSED, b"old")
    await expect_value(client, MISUSED, b"old")
    for name in MISUSED:
        await txn.put(name, b"new")
    start = await patiently(lambda: expect_error(r"WriteConflict { start_ts: (\d+)", txn.commit()))
    print(f"failed to commit {start[1]}", flush=True)
    await read_line()
    await patiently(lambda: expect_error("committed", txn.rollback()))
    await expect_value(client, MISUSED, b"new")


async def leftover(endpoints: list[str]) -> None:
    """Writes each key of its input, which has a leftover lock of a committed transaction."""
    client = await TransactionClient.connect(endpoints)
    while name := await read_line():
        await write(client, False, [name.encode()], b"v")
        print("written", flush=True)
    await expect_value(client, MISUSED, b"new")


async def exited(endpoints: list[str]) -> None:
    """Each line of its input names a call, and keys whose committed transaction has left locks."""
    client = await TransactionClient.connect(endpoints)
    while line := await read_line():
        call, *names = line.split()
        keys = [name.encode() for name in names]
        snapshot = client.snapshot(await client.current_timestamp(), False)
        if call == "get":
            expect(await patiently(partial(snapshot.get, keys[0])) == b"new", call)
        elif call == "batch_get":
            await expect_value(client, keys, b"new")
        elif call == "scan":
            found = await patiently(partial(snapshot.scan, keys[0], None, len(keys)))
            expect(found == [(name, b"new") for name in keys], f"scan: {found}")
        else:
            await write(client, call == "pessimistic", keys, b"v")
        print("done", flush=True)


async def transfer(client: Any, pessimistic: bool) -> None:
    amount = random.randrange(OPENING_BALANCE)
    async with transaction(client, pessimistic) as txn:
        for name, change in zip(random.sample(ACCOUNTS, 2), (-amount, amount)):
            balance = await (txn.get_for_update(name) if pessimistic else txn.get(name))
            expect(balance is not None, f"{name!r} is missing")
            await txn.put(name, b"%d" % (int(balance) + change))


async def audit(client: Any) -> None:
    snapshot = client.snapshot(await client.current_timestamp(), False)
    found = dict(await snapshot.batch_get(ACCOUNTS))
    total = sum(map(int, found.values()))
    expect(len(found) == len(ACCOUNTS) and total == len(found) * OPENING_BALANCE, f"{found}")


async def bank(endpoints: list[str]) -> None:
    client = await TransactionClient.connect(endpoints)
    await write(client, False, ACCOUNTS, b"%d" % OPENING_BALANCE)
    steps = [lambda: transfer(client, False), lambda: transfer(client, True), lambda: audit(client)]
    successes = [0] * len(steps)
    stop = asyncio.Event()

    async def work(worker: int) -> None:
        while not stop.is_set():
            try:
                await steps[worker]()
                successes[worker] += 1
            except AssertionError:
                raise
            except Exception as error:  # noqa: BLE001 - conflicts and lost nodes look alike
                print(f"worker {worker}: {error!s:.200}", flush=True)
                await asyncio.sleep(PAUSE_SECONDS)

    async with asyncio.TaskGroup() as workers:
        for worker in range(len(steps)):
            workers.create_task(work(worker))
        while not stop.is_set():
            goals = [count + STEPS_PER_REPORT for count in successes]
            async with asyncio.timeout(HANG_SECONDS):
                while any(count < goal for count, goal in zip(successes, goals)):
                    await asyncio.sleep(PAUSE_SECONDS)
            print("progress", flush=True)
            if await read_line() != "progress":
                stop.set()
    await patiently(lambda: audit(client))
    print("the total is unchanged", flush=True)


async def commits(endpoints: list[str]) -> None:
    client = await TransactionClient.connect(endpoints)
    while await read_line():
        begun = time.monotonic()
        async with asyncio.timeout(HANG_SECONDS):
            while True:
                try:
                    txn = await client.begin()
                    await txn.put(b"key-%d" % time.monotonic_ns(), b"value")
                    await txn.commit()
                    break
                except Exception as error:  # noqa: BLE001 - a lost node causes many kinds of errors
                    print(f"retrying: {error!s:.200}", flush=True)
                    await asyncio.sleep(PAUSE_SECONDS)
        print(f"committed in {time.monotonic() - begun:.1f} s", flush=True)


COMMANDS = {
    "calls": calls,
    "bank": bank,
    "commits": commits,
    "rollback": rollback,
    "leftover": leftover,
    "exited": exited,
}
asyncio.run(COMMANDS[sys.argv[1]](sys.argv[2:]))
# The client's threads sometimes crash during interpreter shutdown.
os._exit(0)
