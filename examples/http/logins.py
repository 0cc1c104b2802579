"""Logins that expire, and a rate limit. To log out, call `db.delete(key_of(token))`."""

import hashlib
import secrets

from stratakv import Database


def key_of(token: str) -> str:
    return f"login/{hashlib.sha256(token.encode()).hexdigest()}"  # Keys can appear in logs.


def log_in(db: Database, user: str, seconds: int = 3600) -> str:
    db.put(key_of(token := secrets.token_hex(16)), user, ttl=seconds)
    return token


def user_of(db: Database, token: str) -> bytes | None:
    return db.get(key_of(token))


def is_allowed(db: Database, user: str, requests: int = 5, seconds: int = 60) -> bool:
    """The first request creates the counter, and its expiry begins the next period."""
    return db.add(f"rate/{user}", ttl=seconds) <= requests
