"""Logins that expire, and a limit on the requests of each user.

    python3 logins.py http://localhost:2379 APP login USER
    python3 logins.py http://localhost:2379 APP request TOKEN
    python3 logins.py http://localhost:2379 APP logout TOKEN
"""

import secrets
import sys

from strata_http import Api, ApiError

LOGIN_SECONDS = 3600
REQUESTS_PER_MINUTE = 5


def log_in(api: Api, app: str, user: str, seconds: int = LOGIN_SECONDS) -> str:
    token = secrets.token_hex(16)
    api.repeat("PUT", "txn/", {"user": user}, key=f"{app}/login/{token}", ttl=str(seconds))
    return token


def user_of(api: Api, app: str, token: str) -> str | None:
    try:
        return api.repeat("GET", "txn/", key=f"{app}/login/{token}")["user"]
    except ApiError as error:
        if error.code != "not-found":
            raise
        return None


def is_allowed(api: Api, app: str, user: str, seconds: int = 60) -> bool:
    """The first request creates the counter, and its expiry begins the next period.

    An add that is repeated after a lost response may count twice, which only makes a limit stricter.
    """
    add = {"key": f"{app}/rate/{user}", "by": 1, "ttl": seconds}
    return api.repeat("POST", "txn", {"add": [add]})["sums"][0] <= REQUESTS_PER_MINUTE


if __name__ == "__main__":
    match sys.argv[1:]:
        case [url, app, "login", name]:
            print(log_in(Api(url), app, name))
        case [url, app, "request", token]:
            api = Api(url)
            user = user_of(api, app, token)
            print("unknown" if user is None else user if is_allowed(api, app, user) else "limited")
        case [url, app, "logout", token]:
            Api(url).repeat("DELETE", "txn/", key=f"{app}/login/{token}")
        case _:
            sys.exit(__doc__)
