"""Errors as RFC 9457 problem documents: `type`, `title`, `status`, `detail`, and our own `reason`, `code` and `fix`.

`reason` and `code` name the error for programs; `code` is the more specific, and defaults to `reason`. `detail` is the
whole message, which `problem` and `fix` split into what is wrong and what to do about it.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

import structlog
from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from starlette.exceptions import HTTPException
from starlette.routing import Route

from bettercompute.api import self_service, validation_errors
from bettercompute.errors import BetterComputeError, Bug, Unavailable
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.services.customers import wording
from bettercompute.store.errors import StatementFailed
from bettercompute.text.fixes import fix_in
from bettercompute.text.quoting import shown

MEDIA_TYPE = "application/problem+json"

_log = structlog.get_logger(__name__)

# The HTTP status for each gRPC status.
_HTTP_STATUSES = {
    Status.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Status.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Status.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Status.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Status.FAILED_PRECONDITION: HTTPStatus.CONFLICT,
    Status.ABORTED: HTTPStatus.CONFLICT,
    Status.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Status.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


# The reason codes for HTTP exceptions raised by the framework or by the request limits middleware.
_REASONS = {HTTPStatus.REQUEST_ENTITY_TOO_LARGE: "too-large", HTTPStatus.REQUEST_TIMEOUT: "slow-body"}

# SQLSTATE class 22, data exception: the statement is valid, but one of its values is not.
_DATA_EXCEPTION = "22"


def problem(
    status: int,
    detail: str,
    *,
    reason: str,
    headers: dict[str, str] | None = None,
    code: str = "",
    fix: str = "",
    **more: Any,
) -> JSONResponse:
    """Return the response for one problem. `more` holds its extension members."""
    title = HTTPStatus(status).phrase
    fix = fix or fix_in(detail)
    # A lone surrogate in the caller's input must not break the error response that quotes it.
    detail, fix = (text.encode("utf-8", "backslashreplace").decode() for text in (detail, fix))
    body = {"type": "about:blank", "title": title, "status": int(status), "detail": detail, "reason": reason, **more}
    body |= {"code": code or reason, "problem": detail.removesuffix(f": {fix}"), "fix": fix}
    return JSONResponse(body, status_code=status, media_type=MEDIA_TYPE, headers=headers)


def answer(error: BetterComputeError, *, path: str) -> JSONResponse:
    """Return the problem document of one of our errors; internal details are logged, not sent."""
    if isinstance(error, StatementFailed) and error.sqlstate.startswith(_DATA_EXCEPTION):
        _log.warning("api validation let through a value that the database cannot store", path=path, error=str(error))
        detail = "a value in this request cannot be stored: send plain text without NUL, and numbers within their range"
        return problem(HTTPStatus.BAD_REQUEST, detail, reason=Reason.BAD_REQUEST)
    if isinstance(error, Bug):
        return _internal_error(error, path=path)
    detail = error.message
    if isinstance(error, Unavailable) and error.reason == Reason.DATABASE:
        _log.warning("the api cannot use the database", path=path, error=str(error))
        detail = "the database is unavailable: try again soon; the control plane's log says why"
    status = _HTTP_STATUSES.get(Status(error.status), HTTPStatus.INTERNAL_SERVER_ERROR)
    headers = {}
    if status == HTTPStatus.UNAUTHORIZED:
        headers["www-authenticate"] = "Bearer"
    if error.pushback_ms is not None:
        headers["retry-after"] = str(-(-error.pushback_ms // 1000))  # in seconds, rounded up
    return problem(status, detail, reason=str(error.reason), headers=headers, code=error.code, fix=error.fix)


def install(app: FastAPI) -> None:
    """Make every error of `app` a problem document; a bug is logged, and answered without details."""

    async def on_own_error(request: Request, error: Exception) -> JSONResponse:
        assert isinstance(error, BetterComputeError)
        refused_attempts = getattr(request.app.state, "refused_attempts", None)
        if refused_attempts is not None and error.status == Status.PERMISSION_DENIED:
            await refused_attempts.record(request, error)  # in the audit log
        caller = getattr(request.state, "principal", None)
        if caller is not None and not caller.is_staff:
            if isinstance(error, Unavailable):
                _log.warning("a customer's request cannot be served", path=request.url.path, error=str(error))
            # Reword the error for a caller who is not staff. A shop is a billing system that orders for its
            # customers, and only its token has a `customer_prefix`.
            if caller.customer_prefix is None:
                error = wording.for_customer(error, self_service=caller.sees_no_host)
            else:
                error = wording.for_shop(error)
        return answer(error, path=request.url.path)

    async def on_invalid_request(request: Request, error: Exception) -> JSONResponse:
        assert isinstance(error, RequestValidationError)
        errors = error.errors()
        status = HTTPStatus.UNPROCESSABLE_ENTITY if validation_errors.in_body(errors) else HTTPStatus.BAD_REQUEST
        # The route's model lets the message list the fields that exist.
        body_model = self_service.body_of(request.scope.get("route"))
        fields = [field.alias or name for name, field in body_model.model_fields.items()] if body_model else []
        detail = validation_errors.sentences(errors, fields=fields, body=body_model)
        return problem(status, detail, reason="invalid-request")

    async def on_http_exception(request: Request, error: Exception) -> JSONResponse:
        assert isinstance(error, HTTPException)
        if isinstance(error.__cause__, ValueError | RecursionError):  # FastAPI wraps the JSON parser's errors
            detail = (
                f"the body cannot be parsed as JSON (not UTF-8, or nested too deeply): {validation_errors.NOT_JSON}"
            )
            return problem(HTTPStatus.UNPROCESSABLE_ENTITY, detail, reason="invalid-request")
        detail = str(error.detail)
        route = f"{request.method} {shown(request.url.path)}"
        if error.status_code == HTTPStatus.METHOD_NOT_ALLOWED:
            allowed = ", ".join(_allowed_methods(request, request.url.path))
            detail = f"there is no {route}: this path takes {allowed}; /openapi.json lists all routes"
            return problem(error.status_code, detail, reason="http", headers={"allow": allowed})
        if error.status_code == HTTPStatus.NOT_FOUND:
            detail = f"there is no {route}: /openapi.json lists all routes"
            without_slash = request.url.path.rstrip("/")
            if request.url.path.endswith("/") and _allowed_methods(request, without_slash):
                # For clients that do not follow redirects, the body says what is wrong.
                detail = f"there is no {route}: leave out the slash at its end"
                location = {"location": str(request.url.replace(path=without_slash))}
                return problem(HTTPStatus.TEMPORARY_REDIRECT, detail, reason="http", headers=location)
        headers = dict(error.headers) if error.headers else None
        reason = _REASONS.get(HTTPStatus(error.status_code), "http")
        return problem(error.status_code, detail, reason=reason, headers=headers)

    async def on_bug(request: Request, error: Exception) -> JSONResponse:
        return _internal_error(error, path=request.url.path)

    app.add_exception_handler(BetterComputeError, on_own_error)
    app.add_exception_handler(RequestValidationError, on_invalid_request)
    app.add_exception_handler(HTTPException, on_http_exception)
    app.add_exception_handler(Exception, on_bug)


def _allowed_methods(request: Request, path: str) -> list[str]:
    """Return the methods allowed on a path. The framework lists only those of the first matching route."""
    known = getattr(request.app.state, "routes", request.app.routes)
    routes = [route for route in known if isinstance(route, Route) and route.path_regex.match(path)]
    return sorted({method for route in routes for method in route.methods or ()})


def _internal_error(error: Exception, *, path: str) -> JSONResponse:
    _log.error("api request failed", path=path, error=repr(error), exc_info=error)
    detail = "the control plane failed to handle this request; its log says why"
    return problem(HTTPStatus.INTERNAL_SERVER_ERROR, detail, reason="bug")
