"""Calls a handler with the arguments that its signature asks for."""

import inspect
import json
import sys
from contextlib import suppress
from functools import partial
from types import CoroutineType, NoneType, SimpleNamespace
from typing import TypeVar, get_args, get_type_hints

from ._protocol import JSON, ApplicationError, decode, decode_headers, log

Method = TypeVar("Method")

PROBLEMS_MAX = 5
PLAIN_TYPES = {NoneType, bool, int, float, str, bytes, list, dict}

if sys.version_info >= (3, 14):
    from annotationlib import Format

    # By default, this fails for an annotation that cannot be resolved.
    signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    signature = inspect.signature


def requires_concurrency(method: Method) -> Method:
    """Lets a call without `concurrency` reach `check_concurrency`. Type checkers still require it."""
    method.__kwdefaults__["concurrency"] = None
    return method


def check_concurrency(concurrency):
    if concurrency is None:  # Python's own error for a missing argument would not say how to choose it.
        raise TypeError(
            "concurrency is required: set it to the number of handlers that can really run at once "
            "(such as the size of a database pool, or 1 for CPU-bound work), "
            "so that further calls or jobs wait at the broker, where calls can be shed"
        )
    if concurrency < 1:
        raise ValueError("concurrency must be at least 1")


def takes_context(handler):
    def accepts(count, **options):
        try:
            return bool(signature(handler, **options).bind(*range(count)))
        except (TypeError, ValueError):  # Some built-in functions have no signature.
            return False

    # A decorator may supply the second argument itself.
    return accepts(2) and accepts(2, follow_wrapped=False) and not accepts(1)


def namespace_of(handler):
    """Returns the names that the annotations of a handler can use."""
    handler = inspect.unwrap(handler)
    if isinstance(handler, partial):
        return namespace_of(handler.func)
    if inspect.ismethod(handler):
        owner = handler.__self__ if isinstance(handler.__self__, type) else type(handler.__self__)
        return namespace_of(handler.__func__) | dict(inspect.getmembers(owner, inspect.isclass))
    if inspect.isfunction(handler):
        return handler.__globals__
    return namespace_of(handler.__call__) if inspect.ismethod(handler.__call__) else {}


def payload_type(handler):
    """Resolves only the first annotation, because others may be imported only for type checkers."""
    try:
        parameters = signature(handler)
        annotation = parameters.parameters[next(iter(parameters.bind_partial(None).arguments))].annotation
    except (TypeError, ValueError):
        return None
    try:
        holder = SimpleNamespace(__annotations__={"payload": annotation})
        return get_type_hints(holder, namespace_of(handler), {}, include_extras=True)["payload"]
    except Exception as error:
        if "pydantic" in sys.modules:
            log.warning("the payload of %r is not validated: cannot resolve its annotation: %s", handler, error)


def has_model(annotation, outer=()):
    if annotation in outer:  # A type alias can be recursive.
        return False
    inner = list(get_args(annotation))
    for name in "__value__", "__supertype__":  # Of a type alias, and of a NewType.
        with suppress(AttributeError, NameError):
            inner.append(getattr(annotation, name))
    return hasattr(annotation, "__pydantic_validator__") or any(has_model(it, (*outer, annotation)) for it in inner)


def describe_invalid(error):
    """Omits the input, which Pydantic's own text quotes."""
    if not hasattr(error, "errors"):
        return str(error)
    problems = error.errors()[:PROBLEMS_MAX]
    return "; ".join(f"{'.'.join(map(str, it['loc'])) or 'payload'}: {it['msg']}" for it in problems)


def parsers_of(annotation):
    """Returns the functions that validate JSON text and bytes, or None if the annotation has no model."""
    if has_model(annotation):
        adapter = sys.modules["pydantic"].TypeAdapter(annotation)
        return adapter.validate_json, adapter.validate_python
    if parse := getattr(annotation, "parse_obj", None):  # Pydantic 1.
        return lambda text: parse(decode(text)), parse


class Handler:
    def __init__(self, function):
        self.function = function
        self.takes_context = takes_context(function)
        self.from_json, self.from_bytes = parsers_of(payload_type(function)) or (decode, bytes)

    def call(self, request):
        """For a blocking handler, this runs in its thread, because a validator may block too."""
        flags, headers, payload = request._body
        try:
            request.headers = decode_headers(headers) if headers else {}
            payload = self.from_json(payload) if flags & JSON else self.from_bytes(payload)
        except (ValueError, RecursionError) as error:
            return ApplicationError("invalid_payload", f"invalid payload: {describe_invalid(error)}")
        return self.function(payload, request) if self.takes_context else self.function(payload)


class JobHandler:
    def __init__(self, function):
        with suppress(ValueError):  # Some built-in functions have no signature.
            signature(function, follow_wrapped=False).bind(None)  # A wrong one would dead-letter every job.
        self.function = function
        annotation = next(iter(get_args(payload_type(function))), None)
        self.from_json, _ = parsers_of(annotation) or (None, None)

    def call(self, job):
        if self.from_json:
            try:
                # A strict model accepts a date or a UUID only from JSON text.
                job.payload = self.from_json(json.dumps(job.payload, default=str).encode())
            except ValueError as error:
                raise ValueError(f"invalid payload: {describe_invalid(error)}") from None
        return self.function(job)


def is_awaitable(result):
    """`inspect.isawaitable` is slow for a value that is not."""
    kind = type(result)
    return kind is CoroutineType or (kind not in PLAIN_TYPES and inspect.isawaitable(result))


def call_in_thread(function, *arguments):
    try:
        return function(*arguments)
    # A future cannot hold the first, and the others would end the task or its event loop.
    except (StopIteration, GeneratorExit, KeyboardInterrupt, SystemExit) as error:
        raise RuntimeError(f"the handler raised {error!r}") from error
