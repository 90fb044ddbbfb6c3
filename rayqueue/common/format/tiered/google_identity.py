"""Gets the tokens of Google Cloud for the files of credentials that obstore cannot read.

These are the files of Workload Identity Federation, and those that impersonate a service account.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rayqueue.common.util.dependencies import GOOGLE_IDENTITY

_SCOPE = "https://www.googleapis.com/auth/cloud-platform"


def google_token_provider() -> Callable[[], Any]:
    """Returns a `credential_provider` for obstore, which calls it for each new token.

    Raises:
        MissingDependency: The extra `google` is not installed.
    """
    with GOOGLE_IDENTITY.importing():
        import google.auth
        import requests
        from google.auth.credentials import with_scopes_if_required
        from google.auth.transport.requests import Request
        from obstore.auth.google import GoogleCredentialProvider

    def raise_with_status(response: requests.Response, **_: Any) -> None:
        """Fails in obstore's words. The errors of google-auth lack the status, which `reason_of` needs."""
        if not response.ok:
            raise requests.HTTPError(f"status code: {response.status_code} {response.text}")

    def fetch_token() -> Any:
        # With scopes, this call would also ask another service for the id of the project.
        credentials, _ = google.auth.default()
        with requests.Session() as session:
            session.hooks["response"].append(raise_with_status)
            return GoogleCredentialProvider(with_scopes_if_required(credentials, [_SCOPE]), request=Request(session))()

    return fetch_token
