"""Authentication, and the protections against other sites."""

from __future__ import annotations

import http.client
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trustme

import rayqueue
from rayqueue.cli.console import request_login_path
from rayqueue.common.security.token_proof import ticket_for
from rayqueue.console import connection, security
from rayqueue.testing import InProcessCluster
from tests.console.support import Api, Response

TOKEN = "secret"
READ, WRITE = "/api/query", "/api/topics/t/messages"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = {"token": TOKEN, "console.allowed.hosts": "proxy.example, *.corp.example"}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster:
        with rayqueue.AdminClient(cluster.bootstrap_servers, token=TOKEN) as admin:
            admin.create_topic("t")
        yield cluster


@pytest.fixture
def api(cluster: InProcessCluster) -> Api:
    return Api(cluster.console_url)


def cookie_of(response: Response) -> dict[str, str]:
    return {"Cookie": response.headers["Set-Cookie"].partition(";")[0]}


@pytest.fixture
def session(api: Api) -> dict[str, str]:
    return cookie_of(api.post("/api/session", {"token": TOKEN}))


@pytest.mark.slow
def test_only_static_files_are_public(api: Api, cluster: InProcessCluster) -> None:
    member_token = (cluster.data_dir / "member-token").read_text().strip()
    for token in (None, "wrong", member_token):
        for path in (READ, "/metrics", "/api/topics/t/export", "/api/unknown", "/%61pi/query"):
            assert Api(api.url, token).get(path).error == (401, "Unauthorized")
    assert api.get("/api/session").json() == {"token_required": True, "authenticated": False}
    assert api.get("/topics").body == api.get("/").body == api.get("/static/index.html").body
    assert api.get("/static/../security.py").status == api.get("/static/%2e%2e/security.py").status == 404
    assert Api(api.url, TOKEN).get(READ).status == 200
    assert Api(api.url, TOKEN).get("/api/unknown").error == (404, "NotFound")


def test_login_sets_a_cookie_without_the_token(api: Api) -> None:
    assert api.post("/api/session", {"token": "wrong"}).status == 401
    response = api.post("/api/session", {"token": TOKEN})
    header = response.headers["Set-Cookie"]
    assert "HttpOnly" in header and "SameSite=Strict" in header and TOKEN not in header
    assert api.get(READ, headers=cookie_of(response)).status == 200
    assert api.get(READ, headers={"Cookie": cookie_of(response)["Cookie"].replace("=", "=9")}).status == 401


def test_session_expires(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(security, "SESSION_LIFETIME_S", -1)
    assert api.get(READ, headers=cookie_of(api.post("/api/session", {"token": TOKEN}))).status == 401


def test_ticket_logs_in_once(api: Api) -> None:
    path = request_login_path(api.url, TOKEN, None)
    assert TOKEN not in path
    assert api.get(READ, headers=cookie_of(api.get(path))).status == 200
    assert "Set-Cookie" not in api.get(path).headers


def test_ticket_needs_the_token_and_a_recent_challenge_of_the_console(api: Api, monkeypatch) -> None:
    paths = [request_login_path(api.url, "another token", None), "/api/login?ticket=%C3%A9.%FF.x", "/api/login"]
    paths.append(f"/api/login?ticket={ticket_for(TOKEN, 'chosen_1e99.signature')}")
    monkeypatch.setattr(security, "TICKET_LIFETIME_S", -1)
    for path in [*paths, request_login_path(api.url, TOKEN, None)]:
        response = api.get(path)
        assert (response.status, response.headers.get("Set-Cookie")) == (303, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost:1234"}, 200),
        ({"Host": "[::1]:1234"}, 200),
        ({"Host": "a.corp.example"}, 200),
        ({"Host": "attacker.example"}, 403),
        ({"Host": "127.0.0.1.attacker.example"}, 403),
        ({"Host": "service.example", "Authorization": f"Bearer {TOKEN}"}, 200),
        ({"Host": "10.0.0.1:80", "Origin": "http://10.0.0.1:80"}, 200),
        ({"Origin": "https://proxy.example"}, 200),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-origin"}, 200),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, 403),
    ],
)
def test_host_and_origin(api: Api, session: dict[str, str], headers: dict[str, str], status: int) -> None:
    assert api.get(READ, headers=session | headers).status == status
    assert api.request("POST", WRITE, {}, session | headers).status == status


def test_a_form_cannot_write(api: Api, session: dict[str, str]) -> None:
    assert api.request("POST", WRITE, {}, session | {"Content-Type": "text/plain"}).status == 415


def test_every_response_has_the_security_headers(api: Api) -> None:
    for response in (api.get("/"), api.get(READ), Api(api.url, TOKEN).get("/api/topics/t/export")):
        assert security.RESPONSE_HEADERS.items() <= dict(response.headers).items()


@pytest.mark.slow
def test_read_only_console_with_tls(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "node.pem")
    tls = {"security.protocol": "SSL", "ssl.ca.location": str(tmp_path / "ca.pem"), "token": TOKEN}
    config = {**tls, "ssl.certificate.location": str(tmp_path / "node.pem"), "console.read.only": True}
    with InProcessCluster(tmp_path / "data", config=config, console=True) as cluster:
        with rayqueue.AdminClient(cluster.bootstrap_servers, **tls) as admin:
            admin.create_topic("t")
        assert cluster.console_url.startswith("https://")
        api = Api(cluster.console_url, TOKEN, ssl.create_default_context(cafile=tmp_path / "ca.pem"))
        assert "Secure" in api.post("/api/session", {"token": TOKEN}).headers["Set-Cookie"]
        assert api.get("/api/session").json()["read_only"] is True
        assert api.post(WRITE, {"value": "x"}).error == (403, "Forbidden")
        assert api.post("/api/dead-letters/resend?id=t", {}).error == (403, "Forbidden")
        assert api.post("/api/transactions/abort?id=t", {}).error == (403, "Forbidden")
        assert api.get("/api/topics/t/export", format="jsonl").body == b""


@pytest.mark.parametrize("limit", ["MAX_UNAUTHENTICATED_REQUESTS", "MAX_UNAUTHENTICATED_BYTES"])
def test_only_a_connection_without_the_token_has_a_budget(api: Api, monkeypatch, limit: str) -> None:
    monkeypatch.setattr(connection, limit, 5 if limit.endswith("REQUESTS") else 500)

    def send_requests(headers: dict[str, str]) -> None:
        with closing(http.client.HTTPConnection(api.url.removeprefix("http://").rstrip("/"))) as client:
            for _ in range(20):
                client.request("GET", "/api/session", headers=headers)
                client.getresponse().read()

    send_requests({"Authorization": f"Bearer {TOKEN}"})
    with pytest.raises(ConnectionError):
        send_requests({})
