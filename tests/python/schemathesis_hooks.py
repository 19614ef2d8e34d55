"""Tells schemathesis the rules of the HTTP API that a schema cannot express, so that its valid requests succeed."""

import requests
import schemathesis
from schemathesis.openapi.checks import RejectedPositiveData


@schemathesis.hook
def before_call(context, case, kwargs):
    """Gives a valid request a real snapshot if it needs one. A random one would be too old, or in the future."""
    if not case.meta.generation.mode.is_positive:
        return

    query = dict(case.query or {})
    has_reads = isinstance(case.body, dict) and case.body.get("read")
    if "at" in query or has_reads:
        page = requests.get(f"{case.operation.base_url.rstrip('/')}/kv/txn?limit=1&timeout=60", timeout=90)
        query["at"] = page.headers["Skerry-Timestamp"]
        query.pop("stale", None)
        case.query = query


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Whether an add succeeds depends on the stored value."""
    return not (isinstance(failure, RejectedPositiveData) and b"cannot add to" in response.content)
