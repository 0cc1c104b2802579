"""The key browser."""

import json
import shlex
from dataclasses import replace
from urllib.parse import quote

from pages import browse
from support import Client, equal, put


def test_folders_are_skipped_and_pages_omit_no_key(api: Client) -> None:
    names = [f"key{number:03}" for number in range(150)]
    for group in (names, [f"big/{number}" for number in range(250)], ["big0", "z/a/b"]):
        api.txn(put=[put(api.prefix + name, 1) for name in group])
    first = browse(api, prefix=api.prefix)
    second = first.follow("Next page")
    equal(first.entries() + second.entries(), ["big/", "big0", *names, "z/"])
    assert "Next page" not in second.text and "Previous page" not in first.text
    again = second.follow("Previous page")
    equal((again.entries(), "Previous page" in again.text), (first.entries(), False))
    equal(again.follow("Next page").entries(), second.entries())
    equal(second.follow("z/").follow("a/").entries(), ["b"])
    equal(browse(api, prefix=f"{api.prefix}bi").entries(), ["big/", "big0"])


def test_each_large_folder_costs_one_of_twenty_reads(api: Client) -> None:
    folders = [f"{number:02}/" for number in range(23)]
    for folder in folders:
        api.txn(put=[put(f"{api.prefix}{folder}{number}", 1) for number in range(150)])
    first = browse(api, prefix=api.prefix)
    equal((first.entries(), first.follow("Next page").entries()), (folders[:20], folders[20:]))
    equal(first.follow("Next page").follow("Previous page").entries(), folders[:20])


def test_key_shows_its_value_expiry_holder_and_changes(api: Client) -> None:
    api.put(f"{api.prefix}json", b'{"b":1,"a":2}')
    api.put(f"{api.prefix}json", b'{"b":1,"a":3}')
    api.expect(204, "PUT", f"kv/{api.prefix}raw?ttl=100000", b"\xff\x00")
    api.expect(200, "POST", f"lock/{api.prefix}lock", {"owner": "worker", "ttl": 3600, "value": "h"})
    folder = browse(api, prefix=api.prefix)
    page = folder.follow("json")
    equal(page.texts("pre")[0], '{\n  "b": 1,\n  "a": 3\n}')
    equal((page.texts("del"), page.texts("ins")[0]), (['  "a": 2\n'], '  "a": 3\n'))
    equal(page.texts("title"), [f"{api.prefix}json in keyspace DEFAULT · StrataKV"])
    assert '"a": 2' in page.follow("View before").texts("pre")[0]
    raw = folder.follow("raw").text
    assert "ff00" in raw and "expires in 1d 3h" in raw, raw
    lock = folder.follow("lock").text
    assert "worker holds" in lock and '"value": "h"' in lock, lock


def test_change_at_the_end_of_a_long_value_is_shown_against_any_version(api: Client) -> None:
    for end in (b"A", b"B", b"C\n"):
        api.put(api.prefix, b"word " * 15_000 + end)
    page = browse(api, key=api.prefix)
    equal((page.texts("del"), page.texts("ins")[:2]), (["B", "A"], ["C\n", "B"]))
    compared = page.follow("Compare with the value at the top")
    equal((compared.texts("del"), compared.texts("ins")), (["A"], ["C\n"]))
    api.put(api.prefix, b"42\n")
    assert "ends with a line break" in browse(api, key=api.prefix, at="now").text


def test_empty_list_leads_to_the_keys(api: Client) -> None:
    key = f"{api.prefix}C:\\temp"
    api.expect(204, "PUT", f"kv/?key={quote(key)}", b"v")
    page = browse(replace(api, keyspace=None), prefix=key)
    assert "no such keys in API v1." in page.text, page.text
    equal(page.follow("DEFAULT").entries(), [r"C:\\temp"])
    assert "Raw keys have no earlier versions" in browse(api, prefix=key, at="-0s").text


def test_binary_keys_and_values_with_many_quotes_are_shown(api: Client) -> None:
    codes = json.dumps([f"u{number}" for number in range(40)]).encode()
    lines = "".join(f"{number}\n" for number in range(100)).encode()
    cases = [(codes, '"u39"'), (lines, "98\n99"), (b"\xff" * 65, "ffff"), (b"\x01" * 900_000, "0101")]
    for route, kind in [("txn", "txn"), ("kv", "raw")]:
        folder = f"{api.prefix}{kind}/"
        key = quote(folder.encode() + b"\xfe" * 80)
        for value, shown in cases:
            api.expect(204, "PUT", f"{route}/?key={key}", value)
            page = browse(api, prefix=folder).follow(r"\xfe" * 80)
            assert shown in page.texts("pre")[0], page.text[:500]
    equal(len(browse(api, prefix=api.prefix, history="true").texts("pre")), 2 * len(cases))


def test_deletion_among_other_writes_is_found_and_undone(api: Client) -> None:
    keys = [f"{api.prefix}jobs/{number}" for number in range(5)]
    api.txn(put=[put(key, 1) for key in keys])
    api.txn(delete=keys)
    for number in range(25):
        api.put(f"{api.prefix}other", b"%d" % number)
    folder = browse(api, prefix=api.prefix)
    equal(folder.entries(), ["other"])
    history = folder.follow("History and deleted keys")
    assert "removed 5 keys" in history.text and "5 deleted" not in history.text, history.text
    assert "5 deleted" in history.follow("Older changes").text
    jobs = history.follow("Go to that commit").follow("only ")
    equal(jobs.follow("View before").entries(), list("01234"))
    assert " --endpoints=127.0.0.1:" in jobs.texts("pre")[0], jobs.text
    # A proxy may send any host, so the command has the node's own address instead.
    proxied = api.expect(200, "GET", f"history/{keys[0]}", None, {"Host": "localhost"}).body["items"][0]
    equal(
        proxied["undo"],
        f"strata undo --keyspace=DEFAULT --key={keys[0]} --endpoints={api.urls[0].split('/')[2]} --to {proxied['before']}",
    )
    api.strata(shlex.join(shlex.split(jobs.texts("pre")[0])[1:]) + " --yes")
    equal(browse(api, prefix=f"{api.prefix}jobs/").entries(), list("01234"))
    equal(api.get(f"txn/{api.prefix}other"), b"24")


def test_history_after_a_range_deletion_denies_no_earlier_change(api: Client) -> None:
    for folder in ("erased", "spared"):
        api.put(f"{api.prefix}{folder}/a")
    api.strata(f"txn delete-range --keyspace DEFAULT --prefix {api.prefix}erased/")
    whole = browse(api, prefix=api.prefix, history="true").text
    assert "has changed here since" in whole and "Folders that it has spared" in whole, whole
    spared = browse(api, prefix=f"{api.prefix}spared/", history="true").text
    assert "1 written" in spared and "Folders that" not in spared, spared


def test_hostile_keys_and_values_stay_text(api: Client) -> None:
    markup = "\"'><img src=x>"
    for key, shown in [
        (markup.encode(), markup),
        (b"$(id);`id` &key=%41+#", "$(id);`id` &key=%41+#"),
        (b"\xff\n\\x41" + "\u202e".encode(), r"\xff\x0a\\x41\xe2\x80\xae"),
        (b"..", ".."),
    ]:
        key = api.prefix.encode() + key
        api.expect(204, "PUT", f"txn/?key={quote(key)}", markup.encode())
        folder = browse(api, prefix=api.prefix)
        page = folder.follow(shown)
        value, revert, command = page.texts("pre")
        equal(revert.partition(" --commit ")[0], command.partition(" --to ")[0])
        equal(value, markup)
        assert shlex.split(command) == command.split() and not set(command) & set("$`;&<>#")
        history = folder.follow("History and deleted keys")
        for seen in (folder, page, history, browse(api, prefix=markup, at=markup)):
            equal(seen.texts("img") + seen.texts("script"), [])


def test_invalid_parameters_are_explained(api: Client) -> None:
    for name, value in [("at", "soon"), ("history", "2"), ("key", "k" * 9000)]:
        page = browse(api, None, **{name: value})
        assert page.status in (400, 413) and page.texts("p"), (name, page.status, page.text)


def test_other_sites_and_unknown_hosts_get_no_data(api: Client) -> None:
    key = f"{api.prefix}key"
    api.put(key, b"secret")
    for headers, is_served in [
        ({"Sec-Fetch-Site": "none"}, True),
        ({"Sec-Fetch-Site": "same-origin"}, True),
        ({"Sec-Fetch-Site": "same-site"}, False),
        ({"Sec-Fetch-Site": "cross-site"}, False),
        ({"Origin": "null"}, False),
        ({"Host": "other.invalid"}, api.urls[0].startswith("https")),
    ]:
        page = browse(api, headers, key=key)
        equal((page.status, "secret" in page.text), (200 if is_served else 403, is_served))
        assert "frame-ancestors 'none'" in page.headers["Content-Security-Policy"]
        equal(page.headers["Cross-Origin-Resource-Policy"], "same-origin")
