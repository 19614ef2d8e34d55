"""Checks the OpenAPI description against real calls for transactional keys, in both directions.

schemathesis generates requests from the description, so it cannot notice what the description omits, and it rarely
provokes a conflict. Here every parameter, header, field and status of a scripted call must be described, and every
response that these operations describe must occur. Wrong descriptions must fail the same check.

Usage: openapi_calls.py SCHEDULER_ADDRESS, on a cluster without keys whose garbage collection has run.
"""

import copy
import sys

import jsonschema_rs
import requests

BASE_URL = f"http://{sys.argv[1]}"
PATHS = ["/kv/txn", "/kv/txn/", "/kv/txn/{key}"]
# These need faults or a contended key, which other tests provide.
UNPROVOKED = {"Unknown", "Refused", "NotDone"}
FUTURE = str(2**64 - 1)

# Each is a place in `components`, with a wrong value for it. `None` removes it.
MISTAKES = [
    ("parameters/at/name", "snapshot"),
    ("schemas/Timestamp/pattern", "^[0-9]{1,16}$"),
    ("responses/SnapshotNotFound/headers", None),
    ("responses/Committed/headers/Skerry-Timestamp", None),
    ("responses/TooOld/headers", {"Skerry-Timestamp": {"$ref": "#/components/headers/Skerry-Timestamp"}}),
    ("schemas/Transaction/properties/read", None),
    ("schemas/Transaction/properties/then/maxItems", 128),
    ("schemas/Read/oneOf/1/properties/keys_only", None),
    ("schemas/Operation/oneOf/2", None),
    ("schemas/Conflict/properties/key", None),
    ("schemas/Outcome/properties/values/items", {"type": "integer"}),
]


class Mismatch(Exception):
    """The description and the server disagree."""


def require(condition, message):
    if not condition:
        raise Mismatch(message)


def make_calls():
    """Returns the path, query, JSON body and response of each call."""
    calls = []

    def call(status, method, path, body=None, headers=None, **query):
        url = BASE_URL + path.format(key="apple")
        content = {"data": "1"} if method == "PUT" else {"json": body}
        response = requests.request(method, url, params={**query, "timeout": 60}, headers=headers, **content)
        assert response.status_code == status, f"{method} {response.url}: {response.status_code} {response.text}"
        calls.append((path, query, body, response))
        return response.headers.get("Skerry-Timestamp")

    for path, key in [("/kv/txn/{key}", {}), ("/kv/txn/", {"key": "apple"})]:
        before = call(204, "DELETE", path, **key)
        after = call(204, "PUT", path, **key)
        call(404, "GET", path, at=before, **key)
        call(200, "GET", path, at=after, **key)
        call(304, "GET", path, headers={"If-None-Match": "*"}, **key)
        call(400, "GET", path, at=FUTURE, **key)
        call(410, "GET", path, at="1", **key)

    call(200, "GET", "/kv/txn", at=after, prefix="a")
    call(400, "GET", "/kv/txn", at=FUTURE)
    call(410, "GET", "/kv/txn", at="1")

    get = {"op": "get", "key": "pear"}
    commit = {
        "read": [{"key": "apple"}, {"prefix": "a", "keys_only": True}, {"start": "b", "end": {"base64": "/w=="}}],
        "if": [{"key": "apple", "value": "1"}],
        "then": [get, {"op": "add", "key": "apple", "delta": -(2**63)}],
    }
    call(200, "POST", "/kv/txn", commit, at=after)
    call(409, "POST", "/kv/txn", commit, at=after)
    call(400, "POST", "/kv/txn", commit, at=FUTURE)
    call(410, "POST", "/kv/txn", commit, at="1")
    call(200, "POST", "/kv/txn", {"then": [get] * 10_000}, at=after)
    call(413, "POST", "/kv/txn", {"then": [get] * 10_000, "else": [get]})
    return calls


class Description:
    def __init__(self, document):
        self.document = document

    def resolve(self, node):
        if "$ref" not in node:
            return node
        _, _, section, name = node["$ref"].split("/")
        return self.document["components"][section][name]

    def validate(self, schema, value, subject):
        validator = jsonschema_rs.Draft202012Validator({**schema, "components": self.document["components"]})
        require(validator.is_valid(value), f"{subject} does not match its schema: {value!r:.200}")

    def check_call(self, path, query, body, response):
        subject = f"{response.request.method} {path} with status {response.status_code}"
        path_item = self.document["paths"][path]
        operation = path_item[response.request.method.lower()]

        parameters = map(self.resolve, path_item["parameters"] + operation.get("parameters", []))
        schemas = {parameter["name"]: parameter["schema"] for parameter in parameters if parameter["in"] == "query"}
        for name, value in query.items():
            require(name in schemas, f"{subject}: the parameter {name} is not described")
            self.validate(schemas[name], value, f"{subject}: the parameter {name}")
        if body is not None:
            self.validate(operation["requestBody"]["content"]["application/json"]["schema"], body, f"{subject}: the body")

        require(str(response.status_code) in operation["responses"], f"{subject} is not described")
        self.check_response(self.resolve(operation["responses"][str(response.status_code)]), response, subject)

    def check_response(self, described, response, subject):
        headers = {name.lower(): self.resolve(header) for name, header in described.get("headers", {}).items()}
        for name in response.headers:
            require(name in headers or not name.startswith(("skerry-", "etag")), f"{subject}: {name} is not described")
        for name, header in headers.items():
            if name in response.headers:
                self.validate(header["schema"], response.headers[name], f"{subject}: {name}")
            else:
                require(not header.get("required"), f"{subject}: {name} is missing")

        content_type = response.headers.get("Content-Type")
        require(content_type in described.get("content", [None]), f"{subject}: {content_type} is not described")
        if content_type == "application/json":
            self.validate(described["content"][content_type]["schema"], response.json(), f"{subject}: the response")

    def check(self, calls):
        for call in calls:
            self.check_call(*call)

        seen = {(path, response.request.method.lower(), str(response.status_code)) for path, _, _, response in calls}
        for path in PATHS:
            for method in self.document["paths"][path].keys() - {"parameters"}:
                for status, described in self.document["paths"][path][method]["responses"].items():
                    is_exempt = described["$ref"].split("/")[-1] in UNPROVOKED or (status == "409" and method != "post")
                    require(is_exempt or (path, method, status) in seen, f"{method} {path} never returned {status}")


def with_mistake(document, place, value):
    document = copy.deepcopy(document)
    *parents, last = [int(step) if step.isdigit() else step for step in place.split("/")]
    node = document["components"]
    for step in parents:
        node = node[step]

    if value is None:
        del node[last]
    else:
        node[last] = value
    return document


def main():
    document = requests.get(f"{BASE_URL}/kv/openapi.json").json()
    calls = make_calls()
    Description(document).check(calls)

    for place, value in MISTAKES:
        try:
            Description(with_mistake(document, place, value)).check(calls)
        except Mismatch:
            continue
        sys.exit(f"a mistake at {place} went unnoticed")
    print(f"{len(calls)} calls match the description, and none of {len(MISTAKES)} wrong descriptions")


main()
