"""Validates responses against the OpenAPI file. An undocumented field is an error."""

import json
import re
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
FILE = ROOT / "crates/gateway/src/openapi.json"
SPEC = json.loads(FILE.read_text())
TYPES = {dict: "object", list: "array", str: "string", int: "integer", bool: "boolean", type(None): "null"}


def resolve(node: Any) -> Any:
    if "$ref" not in node:
        return node
    kind, name = node["$ref"].split("/")[2:]
    return SPEC["components"][kind][name]


def conforms(value: Any, schema: Any) -> bool:
    schema = resolve(schema)
    if "type" in schema and TYPES.get(type(value), "other") not in schema["type"]:
        return False
    if "type" in schema and "properties" in schema and value.keys() - schema["properties"].keys():
        return False
    return all(obeys(value, keyword, rule) for keyword, rule in schema.items())


def obeys(value: Any, keyword: str, rule: Any) -> bool:
    match keyword:
        case "type" | "title" | "$comment" | "description" | "format" | "additionalProperties":
            return True
        case "const":
            return value == rule
        case "enum":
            return value in rule
        case "pattern":
            return value is None or bool(re.search(rule, value))
        case "required":
            return all(name in value for name in rule)
        case "properties":
            return all(conforms(value[name], rule[name]) for name in rule if name in value)
        case "dependentSchemas":
            return all(conforms(value, rule[name]) for name in rule if name in value)
        case "items":
            return all(conforms(item, rule) for item in value)
        case "oneOf":
            return sum(conforms(value, option) for option in rule) == 1
    raise NotImplementedError(keyword)


def check_head(method: str, target: str, response: HTTPResponse) -> Any:
    """Checks the status and headers. Returns the schema of the body, if that is JSON."""
    headers = response.headers
    context = (method, target[:200], response.status, headers.items())
    assert headers["X-Content-Type-Options"] == "nosniff", context
    assert headers["Cache-Control"] == "no-store", context
    assert "sandbox" in headers.get("Content-Security-Policy", ""), context
    assert "Access-Control-Allow-Origin" not in headers, context
    path = "/" + re.sub("/.+", "/{key}", target.partition("?")[0])
    no_route = {"responses": {"4XX": SPEC["components"]["responses"]["Error"]}}
    responses = SPEC["paths"].get(path, {}).get(method.lower(), no_route)["responses"]
    described = responses.get(str(response.status)) or responses.get(f"{response.status // 100}XX")
    assert described, context
    described = resolve(described)
    for name, header in described.get("headers", {}).items():
        if name in headers or resolve(header).get("required"):
            assert conforms(headers[name], resolve(header)["schema"]), context
    if "content" not in described:
        return None
    kind = headers.get_content_type()
    assert kind in described["content"], context
    if kind == "application/octet-stream":
        assert headers.get_content_disposition() == "attachment", context
        return None
    return described["content"][kind].get("schema")


def parse(text: bytes, schema: Any) -> Any:
    value = json.loads(text)
    assert conforms(value, schema), f"{text[:500]!r} violates {schema}"
    return value
