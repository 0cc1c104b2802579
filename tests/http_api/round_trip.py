"""Sends arbitrary keys and values through every interface.

Each must return exactly, and each call must end. The seed is fixed, unless SOAK is set.
Then SOAK_SEED chooses it.
"""

import json
import os
import re
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import count, takewhile
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import quote, urlsplit

from arbitrary import KEY_BYTES_MAX, KIB, LARGE_VALUE_SIZES, data, notable_pairs, run, short_pairs
from pages import Page, browse
from support import HANG_SECONDS, MIB, Client, UnknownOutcome, equal
from watches import changes

SEED = int(os.environ.get("SOAK_SEED", "1")) if os.environ.get("SOAK") else 1
# How many pairs take each path that costs a process per pair.
SAMPLE = 6
Pairs = dict[bytes, bytes]
Rows = Iterable[tuple[bytes, bytes]]
NUMBERS = count()


def is_text(value: bytes) -> bool:
    return value.decode(errors="ignore").encode() == value


def is_json(value: bytes) -> bool:
    try:
        return isinstance(json.loads(value.decode()), list | dict)
    except ValueError:
        return False


def to_json(value: bytes) -> Any:
    return value.decode() if is_text(value) else {"hex": value.hex()}


def from_json(field: Any) -> bytes:
    return field.encode() if isinstance(field, str) else bytes.fromhex(field["hex"])


def rows_of(items: Iterable[Any]) -> Rows:
    return [(from_json(item["key"]), from_json(item["value"])) for item in items]


def escape(value: bytes) -> str:
    return "".join(rf"\x{byte:02x}" for byte in value)


def unescape(text: bytes) -> bytes:
    named = {b"\\": b"\\", b"t": b"\t", b"n": b"\n", b"r": b"\r"}
    return re.sub(
        rb"((?:\\x..)+)|\\(.)",
        lambda match: named.get(match[2]) or bytes.fromhex(match[1].replace(rb"\x", b"").decode()),
        text,
    )


def same(found: Rows, expected: Rows) -> None:
    for one, other in zip(found, expected, strict=True):
        equal(one[0], other[0])
        assert one == other, f"{len(other[1])} bytes: {one!r:.300} instead of {other!r:.300}"


@dataclass(frozen=True)
class Keyspace:
    api: Client
    random: Random

    def new_name(self) -> "Keyspace":
        name = f"{self.api.prefix.strip('/')}-{next(NUMBERS)}"
        return replace(self, api=replace(self.api, keyspace=name))

    def another(self) -> "Keyspace":
        space = self.new_name()
        self.api.strata(f"keyspace create {space.api.keyspace}")
        space.api.wait_for(200, "GET", "kv")
        return space

    def strata(self, line: str, *args: str | Path, stdin: bytes = b"") -> bytes:
        flags = ["--endpoints", urlsplit(self.api.urls[0]).netloc, f"--timeout={HANG_SECONDS}s"]
        words = [*line.split(), f"--keyspace={self.api.keyspace}"]
        done = subprocess.run(
            [os.environ["STRATA_BIN"], *flags, *words, *args],
            input=stdin,
            capture_output=True,
            timeout=HANG_SECONDS,
            check=False,
        )
        if b"outcome unknown" in done.stderr:
            raise UnknownOutcome(done.stderr)
        assert done.returncode == 0, f"{line} {args!r:.200} < {stdin!r:.300}: {done.stderr!r:.900}"
        return done.stdout

    def load(self, kind: str, pairs: Pairs) -> None:
        rows = ({"key": to_json(key), "value": to_json(value)} for key, value in pairs.items())
        self.strata(f"{kind} import - --rows json", stdin="\n".join(map(json.dumps, rows)).encode())

    def scan(self, kind: str, query: str = "") -> Rows:
        pages = self.api.pages(kind, f"limit=1000{query}")
        return rows_of(item for page in pages for item in page["items"])

    def holds(self, kind: str, pairs: Pairs) -> None:
        same(self.scan(kind), sorted(pairs.items()))

    def sample(self, pairs: Pairs) -> list[tuple[bytes, bytes]]:
        return self.random.sample(sorted(pairs.items()), SAMPLE)


def write(space: Keyspace, kind: str, pairs: Pairs) -> None:
    """Writes each pair through one of the interfaces."""
    by_command = dict(space.sample(pairs))
    script = ""
    for key, value in pairs.items():
        way = space.random.choice(["put", "post", "script"]) if len(value) < MIB / 2 else "put"
        if key in by_command:
            space.strata(f"{kind} put --escaped", escape(key), "-", stdin=value)
        elif way == "post" and kind == "txn":
            space.api.txn(put=[{"key": to_json(key), "value": to_json(value)}])
        elif way == "post":
            swap = {"key": to_json(key), "old": None, "new": to_json(value)}
            space.api.expect(204, "POST", "kv", swap)
        elif way == "script" and kind == "txn":
            script += f'put "{escape(key)}" "{escape(value)}"\n'
        else:
            space.api.expect(204, "PUT", f"{kind}/?key={quote(key)}", value)
    if script:
        space.strata("txn", stdin=script.encode())


def check_http(space: Keyspace, kind: str, notable: Pairs, pairs: Pairs) -> None:
    same([(key, space.api.get(f"{kind}/?key={quote(key)}")) for key in notable], notable.items())
    space.holds(kind, pairs)
    same(space.scan(kind, "&reverse=true"), sorted(pairs.items(), reverse=True))
    if kind == "txn":
        listed = {key: value for key, value in notable.items() if len(value) < 2 * MIB}
        same(rows_of(space.api.txn(get=list(map(to_json, listed)))["items"]), listed.items())


def check_commands(space: Keyspace, kind: str, notable: Pairs, pairs: Pairs) -> None:
    for key, value in space.sample(notable):
        same([(key, space.strata(f"{kind} get --raw --escaped", escape(key)))], [(key, value)])
    lines = space.strata(f"{kind} scan").removesuffix(b"\n").split(b"\n")
    cells = (line.split(b"\t") for line in lines)
    same([(unescape(key), unescape(value)) for key, value in cells], sorted(pairs.items()))
    lines = space.strata(f"{kind} scan --reverse --format json").splitlines()
    same(rows_of(map(json.loads, lines)), sorted(pairs.items(), reverse=True))


def check_watches(space: Keyspace, since: str, pairs: Pairs) -> None:
    with space.api.watch("prefix=&snapshot=true") as stream:
        snapshot = takewhile(lambda event: event["type"] != "resolved", stream)
        same(rows_of(snapshot), sorted(pairs.items()))
    with space.api.watch(f"prefix=&since={since}") as stream:
        same(sorted(rows_of(changes(stream, len(pairs)))), sorted(pairs.items()))
    lines = space.strata(f"txn watch --since {since} --until -0s").splitlines()
    events = [event for event in map(json.loads, lines) if event["type"] != "resolved"]
    same(sorted(rows_of(events)), sorted(pairs.items()))


def check_history(space: Keyspace, notable: Pairs, pairs: Pairs) -> None:
    """Changes a part of each value under a running watch. Both versions must then be listed."""
    old = dict(notable)
    with space.api.watch("prefix=") as stream:
        next(stream)
        for key, value in old.items():
            start = space.random.randint(0, len(value))
            size = min(space.random.choice([1, 120, 4 * KIB]), len(value) - start)
            new = value[:start] + data(space.random, size) + value[start + size :]
            space.api.expect(204, "PUT", f"txn/?key={quote(key)}", new)
            same(rows_of(changes(stream, 1)), [(key, new)])
            notable[key] = pairs[key] = new
    for key, value in old.items():
        pages = space.api.pages("history/", f"key={quote(key)}")
        found = rows_of(item for page in pages for item in page["items"])
        same(found, [(key, notable[key]), (key, value)])
    for key, value in space.sample(notable):
        page = json.loads(space.strata("txn history --format json --escaped", escape(key)))
        same(rows_of(page["items"][:1]), [(key, value)])
    commits = space.api.get(f"history?prefix=&limit={len(old)}")["items"]
    equal([from_json(commit["key"]) for commit in commits], list(reversed(old)))


def check_shown(shown: str, value: bytes) -> None:
    """A page may cut a value, indent it if it is JSON, or show it in hexadecimal."""
    text = shown.removesuffix("\n… (the rest is not shown)")
    if text.startswith("(hexadecimal)\n"):
        found, value = b"".join(text.encode().split()[1:]), value.hex().encode()
    elif is_json(value) and text.encode() != value:
        found, value = b"".join(text.encode().split()), b"".join(value.split())
    else:
        found = text.encode()
    is_right = found == value if text == shown else found and value.startswith(found)
    assert is_right, f"{shown!r:.300} for {value!r:.300}"


def entries(page: Page) -> list[bytes]:
    """Returns the names of a folder's entries, from all of its pages."""
    equal(page.status, 200)
    rest = entries(page.follow("Next page")) if "Next page" in page.texts("a") else []
    return [unescape(entry.encode()) for entry in page.entries()] + rest


def check_pages(space: Keyspace, kind: str, notable: Pairs, pairs: Pairs) -> None:
    kind = kind.replace("kv", "raw")
    names = {b"".join(key.partition(b"/")[:2]) for key in pairs}
    equal(entries(browse(space.api, kind=kind)), sorted(names))
    for key, value in notable.items():
        page = browse(space.api, kind=kind, key=escape(key))
        equal(page.status, 200)
        check_shown(page.texts("pre")[0], value)
    equal(browse(space.api, history="true").status, 200)


def check_files(space: Keyspace, kind: str, pairs: Pairs, formats: list[str], files: Path) -> None:
    for name, *flags in map(str.split, formats):
        copy, file = space.another(), files / f"rows.{name}"
        space.strata(f"{kind} export", file, *flags)
        copy.strata(f"{kind} import", file, *flags)
        copy.holds(kind, pairs)


def check_short_files(space: Keyspace, pairs: Pairs, files: Path) -> None:
    """An import judges a file by its first rows, so these must be arbitrary too."""
    copy, keys = space.another(), sorted(pairs)
    copied: Pairs = {}
    for name in ["json", "tsv", "csv"] * SAMPLE:
        start = space.random.randrange(len(keys) - 3)
        *chosen, end = keys[start : start + space.random.randint(2, 4)]
        file = files / f"short.{name}"
        space.strata(f"kv export --escaped --start {escape(chosen[0])} --end {escape(end)}", file)
        try:
            copy.strata("kv import", file)
        except AssertionError as refusal:
            # Nothing marks the header or the title of TSV, so an import asks if it is in doubt.
            if not re.search("line 1 looks like a (header|title)", str(refusal)):
                raise
            copy.strata("kv import --rows tsv", file)
        copied |= {key: pairs[key] for key in chosen}
    copy.holds("kv", copied)


def check_longest_keys(space: Keyspace, kind: str) -> None:
    """The link to the next page repeats the prefix, and must still fit in a request."""
    folder = space.random.choice([b"\xfe", b"\0", "鍵".encode()]) * KEY_BYTES_MAX
    folder = folder[: KEY_BYTES_MAX - 2] + b"/"
    pairs = {folder + bytes([name]): run(space.random, 300 * KIB) for name in b"abcdef"}
    space.load(kind, pairs)
    same(space.scan(kind, f"&prefix={quote(folder)}"), pairs.items())
    page = browse(space.api, prefix=escape(folder), kind=kind.replace("kv", "raw"))
    equal(entries(page), [key[-1:] for key in pairs])
    space.api.expect("too-large", "PUT", f"{kind}/?key={quote(folder)}ab", b"v")


def test_arbitrary_keys_and_values_return_exactly(api: Client) -> None:
    print(f"seed {SEED}", flush=True)
    random = Random(SEED)
    space = Keyspace(api, random).another()
    since = space.api.get("txn")["version"]
    # Large values take most of the time, so the two kinds of key share the sizes and formats.
    large_sizes = random.sample(LARGE_VALUE_SIZES, len(LARGE_VALUE_SIZES))
    formats = random.sample(["json", "tsv", "csv --hex"], 3)
    stored = {}
    with TemporaryDirectory() as name:
        directory = Path(name)
        for half, kind in enumerate(["txn", "kv"]):
            notable = notable_pairs(random, large_sizes[half::2])
            pairs = stored[kind] = short_pairs(random) | notable
            space.load(kind, {key: value for key, value in pairs.items() if key not in notable})
            write(space, kind, notable)
            check_http(space, kind, notable, pairs)
            check_commands(space, kind, notable, pairs)
            if kind == "txn":
                check_watches(space, since, pairs)
                check_history(space, notable, pairs)
            check_pages(space, kind, notable, pairs)
            check_files(space, kind, pairs, formats[half::2], directory)
            check_longest_keys(space.another(), kind)

        # Without --hex, CSV holds only text.
        texts = space.another()
        pairs = dict(pair for pair in stored["kv"].items() if all(map(is_text, pair)))
        texts.load("kv", pairs)
        check_files(texts, "kv", pairs, ["csv"], directory)
        check_short_files(texts, pairs, directory)

        restored = space.new_name()
        space.strata("backup create", directory / "archive")
        space.strata(f"backup restore --as {restored.api.keyspace}", directory / "archive")
        restored.api.wait_for(200, "GET", "kv?limit=1")
        for kind, pairs in stored.items():
            restored.holds(kind, pairs)
