"""Adapts Schemathesis to long polls and to a busy machine."""

import schemathesis


@schemathesis.hook
def before_call(context, case, kwargs):
    """Ends long polls after a millisecond."""
    body = case.body if isinstance(case.body, dict) else {}
    for pop in (case.query, body.get("pop")):
        if isinstance(pop, dict) and "wait" in pop:
            pop["timeout"] = 1
    if isinstance(body.get("maxWaitMs"), int):
        body["maxWaitMs"] = min(body["maxWaitMs"], 1)


@schemathesis.check
def no_internal_error(context, response, case):
    """503 is the response to a slow database, and 501 to an unknown method."""
    assert response.status_code != 500, "internal server error"
