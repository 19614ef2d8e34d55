"""Tells schemathesis the rules of the HTTP API that a schema cannot express, so that its valid requests succeed."""

import requests
import schemathesis
from schemathesis.openapi.checks import RejectedPositiveData


@schemathesis.hook
def before_call(context, case, kwargs):
    """Gives a valid request a real snapshot if it needs one. A random one would be too old, or in the future."""
    if not case.meta.generation.mode.is_positive:
        return

    body = case.body if isinstance(case.body, dict) else {}
    for operation in body.get("then", []) + body.get("else", []):
        # JSON Schema counts 5.0 as an integer too.
        if "delta" in operation:
            operation["delta"] = int(operation["delta"])

    query = dict(case.query or {})
    if "at" in query or body.get("read"):
        page = requests.get(f"{case.operation.base_url.rstrip('/')}/kv/txn?limit=1&timeout=60", timeout=90)
        query["at"] = page.headers["Skerry-Timestamp"]
        query.pop("stale", None)
        case.query = query


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Whether an add succeeds depends on the stored value."""
    return not (isinstance(failure, RejectedPositiveData) and b"cannot add to" in response.content)
