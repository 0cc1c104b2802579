"""Opens the key browser's pages, and follows their links."""

from contextlib import closing
from html.parser import HTMLParser
from urllib.parse import urlencode, urljoin

from support import Client, Headers, eventually


class Page(HTMLParser):
    """What a browser would see."""

    def __init__(self, api: Client, url: str, headers: Headers) -> None:
        super().__init__()
        self.api, self.url, self.text = api, url, ""
        # The name, the attributes and the leading text of each element.
        self.elements: list[tuple[str, dict[str, str | None], list[str]]] = []
        self.open: list[str] = []
        with closing(api.connect()) as connection:
            connection.request("GET", url, None, headers or {})
            response = connection.getresponse()
            self.status, self.headers = response.status, response.headers
            self.feed(response.read().decode())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.open = []
        self.elements.append((tag, dict(attrs), self.open))

    def handle_endtag(self, tag: str) -> None:
        self.open = []

    def handle_data(self, data: str) -> None:
        self.text += data
        self.open.append(data)

    def texts(self, tag: str) -> list[str]:
        return ["".join(text) for name, _, text in self.elements if name == tag]

    def entries(self) -> list[str]:
        pairs = zip(self.elements, self.elements[1:], strict=False)
        return ["".join(link[2]) for item, link in pairs if (item[0], link[0]) == ("li", "a")]

    def follow(self, label: str) -> "Page":
        urls = [link["href"] for tag, link, text in self.elements if (tag, text) == ("a", [label])]
        assert urls, f"no link {label!r} in {self.text!r:.2000}"
        [base] = [link["href"] for tag, link, _ in self.elements if tag == "base"]
        return load(self.api, urljoin(urljoin(self.url, base), urls[0]))


def load(api: Client, url: str, headers: Headers = None) -> Page:
    return eventually(lambda: Page(api, url, headers), lambda page: page.status != 503)


def browse(api: Client, headers: Headers = None, **parameters: str) -> Page:
    return load(api, api.path(f"browse?{urlencode(parameters)}"), headers)
