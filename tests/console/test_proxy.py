"""The console under a sub-path behind a reverse proxy. `test_browser.py` also opens its pages there."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import urljoin

import pytest

from rayqueue import Acl
from rayqueue.cli.console import request_login_path
from rayqueue.errors import ConfigError
from rayqueue.testing import wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.proxy import PREFIX, reverse_proxy
from tests.console.support import Api


@pytest.fixture
def api(secure: SecureEnv) -> Iterator[Api]:
    with reverse_proxy(secure.cluster.console_url) as url:
        yield Api(url)


@pytest.mark.slow
@pytest.mark.parametrize("view", ["/", "/topics?search=a/b", "/topics/", "/topics/orders"])
def test_page_finds_its_files_under_the_prefix(api: Api, view: str) -> None:
    references = re.findall(r'(?:href|src)="([^"]+)"', api.get(PREFIX + view).body.decode())
    paths = {urljoin(PREFIX + view, reference) for reference in references}
    assert f"{PREFIX}/static/js/main.js" in paths
    assert all(path.startswith((f"{PREFIX}/static/", f"{PREFIX}/vendor/")) for path in paths)
    assert {api.get(path).status for path in paths} == {200}


def test_ticket_redirects_to_the_prefix(api: Api) -> None:
    path = PREFIX + request_login_path(api.url + PREFIX, TOKEN, None)
    assert urljoin(path, api.get(path).headers["Location"]) == f"{PREFIX}/"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has all of 127.0.0.0/8.")
def test_only_a_trusted_proxy_can_name_the_address_of_the_browser(secure: SecureEnv, api: Api) -> None:
    user, browser = secure.user(), "127.0.0.9"
    secure.admin.create_acls([Acl(user, "describe", "cluster", host=browser)])
    direct, claim = Api(secure.cluster.console_url).log_in(user, PASSWORD), {"X-Forwarded-For": browser}

    def status(source: str, is_proxied: bool, headers: dict[str, str] | None = None) -> int:
        client = replace(direct, source=source, url=api.url if is_proxied else direct.url)
        return client.get(f"{PREFIX if is_proxied else ''}/api/users", headers=headers).status

    assert (status(browser, False), status(browser, True), status("127.0.0.1", False, claim)) == (200, 403, 403)
    with pytest.raises(ConfigError):
        secure.admin.alter_cluster_config({"console.trusted.proxies": "proxy.example"})
    secure.admin.alter_cluster_config({"console.trusted.proxies": "::1, 127.0.0.0/30"})
    wait_until(lambda: status(browser, True) == 200)
    assert status("127.0.0.2", True, claim) == 200  # The request has passed two proxies.
    assert status("127.0.0.8", True, claim) == status("127.0.0.8", False, claim) == 403
    assert status("127.0.0.1", False, {"X-Forwarded-For": "unknown"}) == 400
