"""Authentication, headers, certificates and TLS passthrough of the built-in ingress, as ingress-nginx has them.

Every server here is the test's own, in a network namespace without a route to anywhere else.
"""

import base64
import hashlib
import http.client
import http.server
import json
import re
import socket
import ssl
import threading
from pathlib import Path

import pytest

from harness import eventually, lab
from harness.network import endpoint_slice, expose, head
from harness.objects import named
from harness.own_lab import third_party
from harness.private_node import empty_machine
from harness.servers import Servers, free_port
from harness.workloads import wait_event

NGINX = "nginx.ingress.kubernetes.io/"
HERE, LINK_LOCAL = "192.0.2.1", "169.254.7.7"
SSO, ANN = "http://web.sso.svc.cluster.local/auth", {"Cookie": "200"}


class Backend(http.server.BaseHTTPRequestHandler):
    """Answers with the request's headers. Below /auth, the cookie chooses the status."""

    def do_GET(self):
        seen = {it.lower(): ",".join(self.headers.get_all(it)) for it in self.headers}
        seen |= {"line": f"{self.command} {self.path}"}
        seen |= {"body": self.rfile.read(int(seen.get("content-length", 0))).decode()}
        is_auth = self.path.startswith("/auth")
        self.send_response(int(seen.get("cookie", 401)) if is_auth else 404 if "404" in self.path else 200)
        if is_auth:
            Backend.asked = seen
            for header in {"X-User": "ann", "Set-Cookie": "a=1", "WWW-Authenticate": "Bearer"}.items():
                self.send_header(*header)
        self.send_header("X-Powered-By", "test")
        self.end_headers()
        self.wfile.write(json.dumps(seen).encode())

    do_POST = do_HEAD = do_GET

    def log_message(self, *_):
        pass


def service(api, name, port):
    expose(api, name, selector=None)
    api.endpointslices.create(endpoint_slice(name, name, [HERE], port=port))


@pytest.fixture(scope="module")
def cluster():
    with empty_machine(), Servers() as servers:
        for address in (HERE, LINK_LOCAL):
            lab.run("ip", "address", "add", f"{address}/32", "dev", "lo")
        server = servers.enter_context(http.server.ThreadingHTTPServer(("", 0), Backend))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        servers.callback(server.shutdown)
        with lab.hollow_cluster(1) as api:
            api.ingressclasses.wait("kijabi")
            api.namespaces.create(named("sso"))
            api.servers, api.port = servers, server.server_port
            for place in (api.within("sso"), api):
                service(place, "web", api.port)
            route(api, "ready", {"auth-url": SSO})
            eventually(lambda: ask("ready", headers=ANN).status == 200)
            yield api


def route(api, name, annotations, paths=("/",), to="web", host=None, **spec):
    backend = {"service": {"name": to, "port": {"number": 80}}}
    paths = [{"path": it, "pathType": "Prefix", "backend": backend} for it in paths]
    spec["rules"] = [{"host": host or f"{name}.example", "http": {"paths": paths}}]
    annotations = {NGINX + key: value for key, value in annotations.items()}
    api.ingresses.create({"metadata": {"name": name, "annotations": annotations}, "spec": spec})
    api.ingresses.wait(name, lambda it: it["status"]["loadBalancer"]["ingress"])


def ask(name, path="/", headers=None, body=None, tls=False, method="GET"):
    connection, shown = http.client.HTTPConnection("127.0.0.1", 443 if tls else 80, timeout=60), None
    try:
        if tls:
            connection.connect()
            context = ssl._create_unverified_context()
            connection.sock = context.wrap_socket(connection.sock, server_hostname=f"{name}.example")
            shown = ssl.DER_cert_to_PEM_cert(connection.sock.getpeercert(binary_form=True))
        connection.request(
            "POST" if body else method, path, body, {"Host": f"{name}.example"} | (headers or {})
        )
        response = connection.getresponse()
        response.text, response.certificate = response.read().decode(), shown
        return response
    finally:
        connection.close()


def received(*arguments):
    response = ask(*arguments)
    assert response.status == 200, response.text
    return json.loads(response.text)


def test_a_password_stays_at_the_ingress_and_acme_needs_none(cluster):
    cluster.secrets.create(named("users", stringData={"auth": "u:{PLAIN}p"}))
    basic, login = {"auth-type": "basic", "auth-secret": "users"}, {"Authorization": "Basic dTpw"}
    challenge = "/.well-known/acme-challenge/t"
    route(cluster, "shut", basic, ["/", challenge])
    route(
        cluster,
        "told",
        basic | {"configuration-snippet": "proxy_set_header Authorization $http_authorization;"},
    )
    assert "authorization" not in eventually(lambda: received("shut", "/", login))
    assert received("told", "/", login)["authorization"] == login["Authorization"]
    assert [ask("shut", challenge + it).status for it in ("", "x", "/../../../a")] == [200, 401, 401]


def test_an_authentication_service_decides_and_names_the_user(cluster):
    notes = {"auth-url": SSO + "?for=$host", "auth-response-headers": "X-User, X-Groups"}
    notes["auth-snippet"] = "proxy_set_header X-Forwarded-Method $request_method;"
    notes["configuration-snippet"] = "proxy_set_header X-Name $u; auth_request_set $u $upstream_http_x_user;"
    notes["configuration-snippet"] += " proxy_set_header X-Copy $http_x_user$http_x_groups;"
    route(cluster, "app", notes)
    names = ["X-User", "X_User", "X-Groups", "X-Name", "X-Original-URL", "X-Forwarded-Uri"]
    seen = received("app", "/open/../a?b=$host", ANN | dict.fromkeys(names, "forged"), "text")
    assert [seen.get(it.lower()) for it in [*names[:4], "body"]] == ["ann", None, None, "ann", "text"]
    assert seen["x-copy"] == "ann"
    wanted = {
        "line": "GET /auth?for=app.example",
        "host": "web.sso.svc.cluster.local",
        "x-original-url": "http://app.example/a?b=$host",
        "x-original-method": "POST",
        "x-forwarded-method": "POST",
        "x-request-id": seen["x-request-id"],
        "x-forwarded-uri": None,
        "body": "",
    }
    assert {it: Backend.asked.get(it) for it in wanted} == wanted
    assert received("app", "/", ANN | {"Connection": "X-User"})["x-user"] == "ann"
    for verdict, status in {202: 200, 401: 401, 403: 403, 302: 500, 404: 500}.items():
        answer = ask("app", headers={"Cookie": verdict})
        assert (answer.status, answer.headers["Set-Cookie"]) == (status, "a=1" if status == 200 else None)
    assert ask("app").headers["WWW-Authenticate"] == "Bearer"

    for name, source, statuses in [("near", "127.0.0.1", [200, 200]), ("far", "192.0.2.9", [401, 200])]:
        route(cluster, name, notes | {"satisfy": "any", "allowlist-source-range": source})
        assert [ask(name, "/", it).status for it in ({}, ANN)] == statuses
    assert "x-user" not in received("near", "/", {"X-User": "forged"})
    route(cluster, "any", notes | {"satisfy": "any"})
    assert ask("any").status == 401


def test_the_service_may_be_behind_the_same_ingress(cluster):
    route(cluster, "own", {"auth-url": "https://$host/auth", "auth-signin": "https://$host/start?a=b"})
    assert "its own path" in ask("own", "/", ANN).text
    route(cluster, "own-auth", {}, ["/auth"], host="own.example")
    assert (
        ask("own", "/a?b&c").headers["Location"]
        == "https://own.example/start?a=b&rd=http://own.example%2Fa%3Fb%26c"
    )
    route(cluster, "sibling", {"auth-url": "http://own.example/auth"})
    route(cluster, "short", {"auth-url": "http://web.sso/auth"})
    # Another namespace's host counts only if its name leads to this machine.
    route(cluster.within("sso"), "local", {}, host="localhost")
    route(cluster.within("sso"), "claimed", {})
    route(cluster, "resolved", {"auth-url": "http://localhost/auth"})
    route(cluster, "unresolved", {"auth-url": "http://claimed.example/auth"})
    names = ("own", "sibling", "short", "resolved", "unresolved")
    assert [ask(it, "/", ANN).status for it in names] == [200, 200, 200, 200, 500]


def test_a_service_that_is_dead_silent_or_on_this_machine_denies(cluster):
    deaf = cluster.servers.enter_context(socket.create_server((HERE, 0)))
    service(cluster, "deaf", deaf.getsockname()[1])
    service(cluster, "dead", free_port())
    service(cluster.within("sso"), "private", cluster.port)
    cluster.within("sso").services.patch(
        "private", {"metadata": {"annotations": {"kijabi.io/share-with": "x"}}}
    )
    expose(cluster, "named", selector=None)
    cluster.endpointslices.create(
        endpoint_slice("named", "named", ["127.0.0.1"], port=cluster.port) | {"addressType": "FQDN"}
    )
    hosts = ["127.0.0.1", "127.1", "localhost", "0.0.0.0", "[::ffff:127.0.0.1]", LINK_LOCAL, HERE]
    cases = {f"{it}:{cluster.port}": "leads to this machine" for it in hosts}
    cases |= {"deaf.default.svc": "within 1 s", "dead.default.svc": "refused", "no.default.svc": "not exist"}
    cases |= {"private.sso.svc": "lacks default", "named.default.svc": "no endpoints"}
    cases |= {"web.sso.svc.corp.example": "its name"}
    for number, (host, why) in enumerate(cases.items()):
        route(cluster, f"n{number}", {"auth-url": f"http://{host}/auth", "proxy-read-timeout": "1"})
        eventually(lambda: why in ask(f"n{number}", "/", ANN).text, host)
        assert ask(f"n{number}", "/", ANN).status == 500


def test_what_cannot_be_honoured_is_refused(cluster):
    urls = [
        "http://$http_x/",
        "http://[127.0.0.1]/",
        "http://a@b/",
        "http://a:99999/",
        "http://a/\r\nB: c",
        "a/b",
    ]
    snippets = ["deny all;", "add_header A b; return 403;", "if ($a) { add_header A b; }", "add_header A 'b;"]
    snippets += [
        "add_header A $secret;",
        "proxy_set_header Content-Length 0;",
        "more_set_headers -s 404 'A: b';",
    ]
    snippets += ["add_header A b;" * 65, "add_header A " + "$host" * 99 + ";"]
    cases = [{"auth-url": it} for it in urls] + [{"configuration-snippet": it} for it in snippets]
    cases += [{"auth-signin": "/a"}, {"server-snippet": "deny all;"}]
    cases += [
        {"auth-url": SSO, it: "return 200;"}
        for it in ("auth-snippet", "auth-proxy-set-headers", "auth-method")
    ]
    for number, notes in enumerate(cases):
        route(cluster, f"bad{number}", notes)
        assert "is refused" in ask(f"bad{number}", "/", ANN).text, notes


def test_snippets_set_headers(cluster):
    snippet = """# it's a comment; really
        more_set_headers "Policy: a 'self';\r\nB: c" 'Server: mine';
        add_header Good "\\"${host}\\""; add_header Always $req_id always; proxy_hide_header X-Powered-By;
        more_clear_input_headers Accept-Encoding; proxy_set_header Connection "";
        proxy_set_header Upgrade $http_upgrade;
    """
    route(cluster, "set", {"configuration-snippet": snippet, "server-snippet": "more_set_headers 'Wide: 1';"})
    for path, good in [("/", '"set.example"'), ("/404", None)]:
        answer = ask("set", path, {"X-Forwarded-For": "192.0.2.9"})
        names, seen = ("Policy", "Server", "Good", "Wide", "X-Powered-By"), json.loads(answer.text)
        assert [answer.headers[it] for it in names] == ["a 'self';  B: c", "mine", good, "1", None]
        assert re.fullmatch("[0-9a-f]{32}", seen["x-request-id"])[0] == answer.headers["Always"]
        assert "accept-encoding" not in seen and seen["x-original-forwarded-for"] == "192.0.2.9"
    assert received("set", "/", {"X-Request-ID": "mine"})["x-request-id"] == "mine"


def test_the_snippets_of_linkerd_and_vouch(cluster):
    target = "l5d-dst-override $service_name.$namespace.svc.cluster.local:$service_port;"
    snippet = (
        f"proxy_set_header {target} grpc_set_header {target} proxy_set_header A $ingress_name=$cookie_b;"
    )
    route(cluster, "mesh", {"configuration-snippet": snippet + "proxy_set_header Start t=${msec};"})
    seen = received("mesh", "/", {"Cookie": "ab=1; B=2=3; b=4"})
    assert (seen["l5d-dst-override"], seen["a"]) == ("web.default.svc.cluster.local:80", "mesh=2=3")
    assert re.fullmatch(r"t=\d{10}\.\d{3}", seen["start"])
    notes = {"auth-url": "http://web.sso$request_uri", "auth-signin": "https://in.example/?rd=1&error=$err"}
    route(cluster, "vouch", notes | {"auth-snippet": "auth_request_set $err $upstream_http_x_vouch_err;"})
    assert ask("vouch", "/auth?a").headers["Location"] == "https://in.example/?rd=1&error="
    assert Backend.asked["line"] == "GET /auth?a"


def test_a_tls_section_is_enough_for_the_redirect_which_has_the_snippets_headers(cluster):
    snippet = "more_set_headers 'Mine: $host' 'Access-Control-Max-Age: 1';"
    notes = {"ssl-redirect": "true", "enable-cors": "true", "configuration-snippet": snippet}
    cases = {"bare": [{"hosts": ["bare.example"]}], "lost": [{"secretName": "none"}], "clear": []}
    for name, tls in cases.items():
        route(cluster, name, notes, tls=tls)
        for method, status in {"GET": 308 if tls else 200, "OPTIONS": 204}.items():
            answer = ask(name, method=method)
            assert (answer.status, answer.headers["Mine"]) == (status, f"{name}.example")
            assert answer.headers.get_all("Access-Control-Max-Age") == ["1728000"]
    route(cluster, "beside", notes, ["/beside"], host="bare.example")
    assert ask("bare", "/beside").status == 308


def test_cors_headers_go_to_allowed_origins_and_a_preflight_needs_no_login(cluster):
    def answer(name, origin, method):
        got = ask(name, "/", {"Origin": origin}, method=method)
        return got.status, *(got.headers[f"Access-Control-Allow-{it}"] for it in ("Origin", "Credentials"))

    on, origins = {"enable-cors": "true"}, "https://a.example, https://*.b.example"
    route(cluster, "some", on | {"cors-allow-origin": origins, "auth-url": SSO})
    for origin in ("https://A.example", "https://x.b.example"):
        assert answer("some", origin, "OPTIONS") == (204, origin, "true")
        assert answer("some", origin, "GET") == (401, origin, "true")
    for origin in (
        "http://a.example",
        "https://a.example.org",
        "https://xb.example",
        "https://x.y.b.example",
    ):
        assert answer("some", origin, "OPTIONS") == (401, None, None)
    route(cluster, "all", on | {"cors-allow-credentials": "false", "cors-allow-methods": "GET"})
    assert answer("all", "https://a.example", "GET") == (200, "*", None)
    assert ask("all").headers["Access-Control-Allow-Methods"] == "GET"
    route(cluster, "hide", on | {"configuration-snippet": "proxy_hide_header Access-Control-Allow-Origin;"})
    assert answer("hide", "https://a.example", "GET") == (200, "*", "true")
    route(cluster, "echo", on | {"cors-allow-origin": "$http_origin"})
    assert answer("echo", "https://a.example", "GET") == (200, None, None)
    assert "is invalid" in wait_event(cluster, "echo", "IgnoredAnnotations")["message"]


def turn(api, switch, value):
    api.ingressclasses.patch("kijabi", {"metadata": {"annotations": {f"kijabi.io/{switch}": value}}})


def test_a_new_class_redirects_hosts_that_expect_tls(cluster):
    challenge = "/.well-known/acme-challenge/t"
    route(cluster, "new", {}, tls=[{"secretName": "not-issued-yet"}])
    route(cluster, "solver", {}, [challenge], host="new.example")
    route(cluster, "declined", {"ssl-redirect": "false"}, tls=[{}])
    route(cluster, "without", {})
    answer = ask("new", "/a?b")
    assert (answer.status, answer.headers["Location"]) == (308, "https://new.example/a?b")
    assert ask("new", tls=True).status == ask("new", challenge).status == 200
    assert ask("declined").status == ask("without").status == 200


@pytest.fixture
def old_class(cluster):
    turn(cluster, "ssl-redirect", None)
    yield
    turn(cluster, "ssl-redirect", "true")
    turn(cluster, "forwarded-headers-from", None)


@pytest.mark.parametrize("kind", ["basic", "external"])
def test_no_password_is_asked_for_or_accepted_over_http(cluster, old_class, kind):
    cluster.secrets.create(named(kind, stringData={"auth": "u:{PLAIN}p"}))
    notes = {"auth-type": "basic", "auth-secret": kind} if kind == "basic" else {"auth-url": SSO}
    login, acme = ANN | {"Authorization": "Basic dTpw"}, "/.well-known/acme-challenge"
    route(cluster, kind, notes, ["/", acme], tls=[{}])
    route(cluster, f"{kind}-solver", {}, [f"{acme}/solver"], host=f"{kind}.example")
    route(cluster, f"{kind}-declined", notes | {"ssl-redirect": "false"}, tls=[{}])
    route(cluster, f"{kind}-clear", notes)
    # The tls section is another Ingress's, which has no password.
    route(cluster, f"{kind}-open", {}, tls=[{}])
    route(cluster, f"{kind}-admin", notes, ["/admin"], host=f"{kind}-open.example")
    eventually(lambda: ask(f"{kind}-open").status == 200)
    eventually(lambda: ask(kind, "/", login, tls=True).status == 200)

    Backend.asked = None
    secure = {"X-Forwarded-Proto": "https"}
    places = [("", "/"), ("", acme), ("-declined", "/"), ("-open", "/admin"), ("-open", "/ADMIN")]
    for suffix, path in places:
        for headers in ({}, login, login | secure):
            assert ask(kind + suffix, path, headers).status == 308, (suffix, path, headers)
    assert Backend.asked is None
    assert ask(kind, tls=True).status == ask(f"{kind}-clear").status == 401
    assert ask(kind, f"{acme}/own").status == ask(kind, f"{acme}/solver").status == 200
    assert "needs HTTPS" in wait_event(cluster, f"{kind}-declined", "IgnoredAnnotations")["message"]

    turn(cluster, "forwarded-headers-from", "127.0.0.1")
    eventually(lambda: ask(kind, "/", login | secure).status == 200)
    assert ask(kind, "/", login).status == 308


def test_head_has_no_body_over_http2(cluster):
    route(cluster, "head", {})
    for name, status in {"head": 200, "unknown": 404}.items():
        assert head("https://127.0.0.1/", f"-HHost: {name}.example") == status


def test_a_host_has_the_certificate_of_its_own_ingress_and_hsts(cluster):
    for name, listed in [
        ("staging", "*.corp.example"),
        ("shop", "*.corp.example"),
        ("blog", "other.example"),
    ]:
        api = cluster.new_namespace()
        cert, key = (Path(it).read_text() for it in cluster.servers.certificate(f"{name}.corp.example"))
        api.secrets.create(named("own", stringData={"tls.crt": cert, "tls.key": key}))
        route(api, f"{name}.corp", {}, tls=[{"hosts": [listed], "secretName": "own"}])
        eventually(lambda: ask(f"{name}.corp", tls=True).certificate == cert)
        if name == "shop":
            route(api, "till.corp", {})
            assert ask("till.corp", tls=True).certificate == cert

    def hsts(name, tls=True):
        return ask(name, tls=tls).headers["Strict-Transport-Security"]

    assert hsts("shop.corp") == "max-age=31536000; includeSubDomains"
    assert not hsts("shop.corp", tls=False) and not hsts("ready")
    turn(cluster, "hsts", None)
    eventually(lambda: not hsts("shop.corp"))


def test_tls_passes_through_once_the_administrator_allows_it(cluster):
    pair, passed = cluster.servers.certificate("pass.example"), {"ssl-passthrough": "true"}
    service(cluster, "tls", cluster.servers.https(lambda *_: b"inner", HERE, pair=pair))
    route(cluster, "pass", passed, to="tls")
    assert "kijabi.io/ssl-passthrough" in wait_event(cluster, "pass", "Refused")["message"]
    assert ask("pass", tls=True).status == 503
    turn(cluster, "ssl-passthrough", "true")
    eventually(lambda: ask("pass", tls=True).text == "inner")
    assert ask("pass", tls=True).certificate == Path(pair[0]).read_text()
    assert ask("ready", "/", ANN, tls=True).status == 200
    route(cluster, "both", passed | {"auth-url": SSO}, to="tls")
    assert ask("both", tls=True).status == 503
    route(cluster, "part", {"allowlist-source-range": "192.0.2.9"}, ["/admin"], host="pass.example")
    with pytest.raises(OSError):
        ask("pass", tls=True)


@pytest.mark.third_party
def test_the_real_oauth2_proxy(cluster):
    port, digest = free_port(), base64.b64encode(hashlib.sha1(b"sesame").digest()).decode()
    flags = f"--http-address={HERE}:{port} --client-id=a --client-secret=b --cookie-secret={'c' * 32}"
    flags += " --cookie-secure=false --email-domain=* --set-xauthrequest --reverse-proxy --provider=github"
    users = cluster.servers.file("users", "ann:{SHA}" + digest)
    proxy = cluster.servers.spawn(third_party("bin/oauth2-proxy"), *flags.split(), "--htpasswd-file", users)
    service(cluster, "oauth", port)
    route(cluster, "oauth", {}, ["/oauth2"], "oauth", "wiki.example")
    notes = {"auth-url": "https://$host/oauth2/auth", "auth-response-headers": "X-Auth-Request-User"}
    route(cluster, "wiki", notes | {"auth-signin": "https://$host/oauth2/sign_in?rd=$escaped_request_uri"})
    sign_in = eventually(lambda: ask("wiki", "/page?a=b").headers["Location"]).split("wiki.example")[1]
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    back = ask("wiki", sign_in, form, "username=ann&password=sesame").headers
    session = {"Cookie": back["Set-Cookie"].split(";")[0], "X-Auth-Request-User": "root"}
    seen = received("wiki", back["Location"], session)
    assert (seen["line"], seen["x-auth-request-user"]) == ("GET /page?a=b", "ann")
    proxy.terminate()
    proxy.wait()
    assert ask("wiki", "/", session).status == 500
