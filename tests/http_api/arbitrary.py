"""Draws keys and values of every kind, at the sizes where the product changes its behaviour."""

import json
from collections.abc import Callable
from random import Random

from support import MIB

KIB = 1 << 10
# The limit on a key includes the four bytes that name its keyspace.
KEY_BYTES_MAX = 8 * KIB - 4
# Groups of the key encoding, abbreviations in messages, and asynchronous commits.
KEY_SIZES = (2, 8, 16, 48, 64, 128, 4 * KIB, KEY_BYTES_MAX - 1)
VALUE_SIZES = (
    1,
    16,  # A line of hexadecimal.
    48,  # Abbreviations.
    64,  # Packing in a response.
    120,  # A piece of a comparison.
    255,  # Values in write records.
    KIB,  # Long values in a feed.
    4 * KIB,  # Blob files, shared buffers, and the pieces of a response.
    8 * KIB,  # Large calls, and the blocks of a table.
    16 * KIB,  # Streamed requests, and the batches of a commit.
    32 * KIB,  # Copies in the transport, and the size of a comparison.
    64 * KIB,  # Chunks of a response, the text of a page, and what an import judges.
)
# Commits of an import, parts of a batch, pages and blocks, batches of an import, and requests.
LARGE_VALUE_SIZES = (256 * KIB, 512 * KIB, MIB, 2 * MIB, 4 * MIB - 1)
# A commit or a page holds at most this many rows.
ROWS_MAX = 4096
# Text that has a meaning in a URL, a page, a shell, a script or a file of rows.
SYNTAX = (
    *"/\\\"'`,;|=+-@#%&?<>{}[]: \t\n\r\0\x1b\x7f\x85\u2028\u202e\ufeff\ufffd\ufdd0",
    *("\r\n", "..", "//", r"\x", r"\xff", r"\n", r"\N", "%2F", "&amp;", "</pre>", "0x", "--"),
    *("ab", "key", "value", "ttl", "null", "NULL", "sep=", "60", "1e3", "PK", '{"hex":"00"}'),
)
ALPHABETS = ("абвгд ", "日本語の鍵", "مفتاح ", "कुंजी", "😀👩‍💻🇯🇵", "e\u0301\u0302ß", "abc 12\n")


def fill(piece: Callable[[], str], size: int, random: Random) -> bytes:
    """Returns UTF-8 of exactly this size. A long text repeats itself, which is faster to draw."""
    text = "".join(piece() for _ in range(min(size, random.randint(500, 1000)))).encode()
    whole = (text * (size // max(len(text), 1) + 1))[:size].decode(errors="ignore")
    return whole.encode().ljust(size, b"x")


def binary(random: Random, size: int) -> bytes:
    return random.randbytes(size)


def run(random: Random, size: int) -> bytes:
    """Repeats one byte, which most formats must escape."""
    return bytes([random.choice(b'\0\x01\n "\\/<\xfe\xff')]) * size


def words(random: Random, size: int) -> bytes:
    alphabet = random.choice(ALPHABETS)
    return fill(lambda: random.choice(alphabet), size, random)


def syntax(random: Random, size: int) -> bytes:
    return fill(lambda: random.choice(SYNTAX), size, random)


def document(random: Random, size: int) -> bytes:
    """Returns a JSON list of many short or deeply nested items, if the size allows."""
    item: object = random.choice(["u1", "", 1.5, None, random.choice(SYNTAX + ALPHABETS)])
    for _ in range(random.choice([0, 0, 1, 11, 12, 13])):
        item = random.choice([[item], {"k": item}])
    text = json.dumps(item, ensure_ascii=random.random() < 0.5).encode()
    items = b",".join([text] * (max(size - 1, 0) // (len(text) + 1)))
    return (b"[" + items + b"]").ljust(size)[:size]


KINDS = (binary, run, words, syntax, document)


def data(random: Random, size: int) -> bytes:
    return random.choice(KINDS)(random, size)


def around(sizes: tuple[int, ...]) -> list[int]:
    return [size + step for size in sizes for step in (-1, 0, 1)]


def short(random: Random) -> bytes:
    return random.choice([random.choice(SYNTAX).encode(), data(random, random.randint(1, 12))])


def notable_pairs(random: Random, large_sizes: list[int]) -> dict[bytes, bytes]:
    """Returns keys and values of every notable size, and one value near each large size."""
    sizes = around(VALUE_SIZES)
    values = [kind(random, size) for size in sizes for kind in random.sample(KINDS, 2)]
    values += [data(random, size + random.randint(-1, 1)) for size in large_sizes]
    random.shuffle(values)
    keys = {data(random, size) for size in around(KEY_SIZES)}
    while len(keys) < len(values):
        keys.add(short(random))
    return dict(zip(sorted(keys), values, strict=True))


def short_pairs(random: Random) -> dict[bytes, bytes]:
    """Returns more rows than any page or batch holds."""
    pairs: dict[bytes, bytes] = {}
    while len(pairs) <= ROWS_MAX:
        pairs[short(random) + short(random)] = short(random)
    return pairs
