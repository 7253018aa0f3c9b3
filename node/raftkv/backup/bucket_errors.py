"""Interprets the object store library's errors, whose details are available only as text."""

import re
from typing import Final

from obstore.exceptions import BaseError, GenericError

LIBRARY_ERRORS: Final = (BaseError, OSError, ValueError)

# A store that is starting may also respond with 408 or 429.
_REFUSAL: Final = re.compile(r"status code:? (3\d\d|4(?!08|29)\d\d)")
# A response to HEAD has no body, and therefore no code.
_WRONG_REGION: Final = re.compile(
    r"redirect without LOCATION|status code:? (30[127]|400 Bad Request: *\n\nDebug source)"
    r"|<Code>(AuthorizationHeaderMalformed|IllegalLocationConstraintException|InvalidRegion)<"
)
# The library retries by status alone. AWS's SDKs also retry these codes, with any status.
_TRANSIENT_CODE: Final = re.compile(
    r"<Code>(RequestTimeout|PriorRequestNotComplete|BadDigest|SlowDown|\w*Throttl(ed|ing)"
    r"|TooManyRequests|(Request|Bandwidth)?LimitExceeded"
    r"|ProvisionedThroughputExceeded|TransactionInProgress|IDPCommunicationError)(Exception)?<"
)
_SERVER_MESSAGE: Final = re.compile(r"<Code>(.*?)</Code>.*?<Message>(.*?)</Message>", re.DOTALL)
_FAILED_REQUEST: Final = re.compile(
    r"Error performing [A-Z]+ (?P<scheme>\w+://)?([^/\s]*@)?(?P<host>[^/?\s]+)\S* in [\d.]+\w*s"
    r"(, after \d+ retries.*?retry_timeout: \S+)? +- (?P<outcome>.*)",
    re.DOTALL,
)
_CERTIFICATE_PROBLEM: Final = re.compile(
    r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)"
)
_UNTRUSTED: Final = ("UnknownIssuer", "BadSignature")
_SYSTEM_MESSAGE: Final = re.compile(r'(?:message|error): "(.*?)"')
_INNERMOST_NAME: Final = re.compile(r"(\w+)\W*$")
_CAUSES: Final = {
    "TimedOut": "timed out",
    "IncompleteMessage": "the connection was closed",
    "InvalidContentType": "it does not use TLS; try http://",
}


def is_retried_by_library(error: Exception) -> bool:
    """Return whether the error is an outage that the library's own retries cover."""
    return isinstance(error, GenericError) and not _REFUSAL.search(str(error))


def has_transient_code(error: Exception) -> bool:
    """Return whether the store's error code says that a retry may succeed."""
    return _TRANSIENT_CODE.search(str(error)) is not None


def suggests_wrong_region(error: Exception) -> bool:
    """Return whether S3 may have refused the request because the bucket is in another region."""
    return _WRONG_REGION.search(str(error)) is not None


def reason(text: str) -> str:
    """Extract the store's own message, or the cause of its silence, from the library's error.

    Durations and a request's path are omitted, because they would change the reported status on
    every attempt. The rest of a URL is omitted because it can hold a secret.
    """
    if (match := _SERVER_MESSAGE.search(text)) is not None:
        message, _, _ = match[2].partition("\n")  # Azure appends request ids
        return f"{match[1]}: {message}"
    summary, _, details = text.partition("\n\nDebug source:")
    if (request := _FAILED_REQUEST.search(summary)) is None:
        cause = _cause(details)
        return summary if cause is None else f"{summary}: {cause}"
    server, outcome = f"{request['scheme'] or ''}{request['host']}", request["outcome"].rstrip(": ")
    if not outcome.startswith("HTTP error"):
        return f"{server}: {outcome}"
    innermost = _INNERMOST_NAME.search(details)
    cause = _cause(details) or (outcome if innermost is None else innermost[1])
    return f"no response from {server}: {cause}"


def _cause(details: str) -> str | None:
    if (match := _CERTIFICATE_PROBLEM.search(details)) is not None:
        problem = match[1].removesuffix("Context")
        if problem not in _UNTRUSTED:
            return f"its certificate is invalid ({problem})"
        return (
            f"its certificate is not trusted ({problem}); "
            "set AWS_CA_BUNDLE to a PEM file with its CA"
        )
    if (match := _SYSTEM_MESSAGE.search(details)) is not None:
        return match[1]
    return next((cause for name, cause in _CAUSES.items() if name in details), None)
