"""Probes and lifecycle hooks."""

from ..case import (
    FIRST_RUN,
    IDLE,
    SCRATCH,
    Json,
    both,
    case,
    ended,
    event,
    ready,
    restarted,
    running,
    sh,
    waits,
)

# Answers at port 80: `/` is there, `/dir` redirects, and `/cgi-bin/N` has the status N.
WEB = r"""mkdir -p /tmp/cgi-bin /tmp/dir; cd /tmp; touch index.html dir/index.html
answer() { printf '#!/bin/sh\n%s\nprintf "HTTP/1.0 %s\\r\\n\\r\\n"' "$3" "$2" >cgi-bin/$1; }
for code in 204 304 500; do answer $code "$code X"; done
answer away '302 X\r\nLocation: http://localhost:1/'
answer loop '302 X\r\nLocation: /cgi-bin/loop'
answer headers '200 X' 'test "$HTTP_X_A $HTTP_HOST $QUERY_STRING" = "1 mine a=b" || exit'
answer slow '200 X' 'sleep 30'
chmod +x cgi-bin/*; httpd; """
TLS = """cd /tmp; export OPENSSL_CONF=/dev/null
openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -subj /CN=x >csr 2>/dev/null
openssl x509 -req -in csr -key key -out cert 2>/dev/null
openssl s_server -www -accept 443 -key key -cert cert %s >/dev/null 2>&1 & """
PORTS = [{"name": "web", "containerPort": 80}]
UNHEALTHY = both(running, event("Unhealthy", 3))


def probe(handler: Json, **fields: int) -> Json:
    return {"periodSeconds": 1, "timeoutSeconds": 20, "failureThreshold": 1, **handler, **fields}


def get(path: str, port: int | str = 80, **fields: object) -> Json:
    return {"httpGet": {"path": path, "port": port, **fields}}


def readiness(name: str, handler: Json, is_good: bool, script: str = WEB, **fields: object) -> None:
    """The startup probe waits for the server, so that no try of the readiness probe comes too early."""
    case(
        f"ready-{name}",
        f"{script} until netstat -ltn | grep -q LISTEN; do sleep 0.2; done; touch /tmp/up; {IDLE}",
        ready if is_good else both(running, event("Unhealthy")),
        ports=PORTS,
        startupProbe=probe(sh("until test -f /tmp/up; do sleep 0.2; done")),
        readinessProbe=probe(handler),
        **fields,
    )


HEADERS = [{"name": "X-A", "value": "1"}, {"name": "Host", "value": "mine"}]
for name, handler, is_good in [
    ("http", get("/"), True),
    ("http-named-port", get("index.html", "web"), True),
    ("http-absent-port", get("/", "absent"), False),
    ("http-refused", get("/", 81), False),
    ("http-404", get("/absent"), False),
    ("http-204", get("/cgi-bin/204"), True),
    ("http-304", get("/cgi-bin/304"), True),
    ("http-500", get("/cgi-bin/500"), False),
    ("http-redirect", get("/dir"), True),
    ("http-redirect-away", get("/cgi-bin/away"), True),
    ("http-redirect-loop", get("/cgi-bin/loop"), False),
    ("http-headers", get("/cgi-bin/headers?a=b", httpHeaders=HEADERS), True),
    ("http-space", get("/a b/é"), False),
    ("http-fragment", get("/index.html#part"), True),
    ("http-slow", get("/cgi-bin/slow") | {"timeoutSeconds": 1}, False),
    ("tcp", {"tcpSocket": {"port": "web"}}, True),
    ("tcp-refused", {"tcpSocket": {"port": 81}}, False),
    ("tcp-host", {"tcpSocket": {"port": 1, "host": "127.0.0.1"}}, False),
    ("grpc-refused", {"grpc": {"port": 81}, "timeoutSeconds": 1}, False),
    ("exec-output", sh("echo out; echo err >&2; exit 3"), False),
    ("exec-slow", sh("sleep 30") | {"timeoutSeconds": 1}, False),
    ("exec-absent", {"exec": {"command": ["absent"]}}, False),
    ("successes", sh("true") | {"successThreshold": 2}, True),
]:
    readiness(name, handler, is_good)
for version in ("2", "3"):
    readiness(
        f"https-v1-tls1{version}",
        get("/", 443, scheme="HTTPS"),
        True,
        TLS % f"-tls1_{version}",
        image="openssl:1",
    )
readiness(
    "exec-references",
    {"exec": {"command": ["sh", "-c", "echo '$(A) $(B) $(C) $(D)'; false"]}},
    False,
    env=[
        {"name": "A", "value": "1"},
        {"name": "B", "value": "$(A)"},
        {"name": "C", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
    ],
)
case("ready-delayed", IDLE, running, readinessProbe=probe(sh("true"), initialDelaySeconds=3600))
case("ready-gate", IDLE, running, readinessGates=[{"conditionType": "example.com/gate"}])

# The container's first run fails the probe; its second passes.
TWO_RUNS = f"trap 'exit %d' TERM; {FIRST_RUN} && touch /tmp/first; touch /tmp/up; sleep 3600 & wait"
SECOND_RUN = probe(sh("until test -f /tmp/up; do sleep 0.2; done; test ! -f /tmp/first"))
for kind in ("liveness", "startup"):
    for policy in ("Always", "OnFailure", "Never"):
        for code in (0, 7):
            until = ended if policy == "Never" else both(restarted, ready)
            fields = {
                f"{kind}Probe": SECOND_RUN,
                "restartPolicy": policy,
                "terminationGracePeriodSeconds": 30,
            }
            case(f"{kind}-{policy.lower()}-{code}", TWO_RUNS % code, until, **fields, **SCRATCH)
    case(
        f"{kind}-absent-program",
        IDLE,
        UNHEALTHY,
        **{f"{kind}Probe": probe({"exec": {"command": ["absent"]}})},
    )
    case(f"{kind}-absent-port", IDLE, UNHEALTHY, **{f"{kind}Probe": probe({"tcpSocket": {"port": "absent"}})})
case(
    "liveness-own-grace",
    f"{FIRST_RUN} && touch /tmp/first; touch /tmp/up; sleep 3600",
    both(restarted, ready),
    livenessProbe=SECOND_RUN | {"terminationGracePeriodSeconds": 1},
    restartPolicy="Always",
    terminationGracePeriodSeconds=3600,
    **SCRATCH,
)
case(
    "startup-holds-others",
    IDLE,
    UNHEALTHY,
    startupProbe=probe(sh("false"), failureThreshold=1000),
    livenessProbe=probe(sh("echo never; false")),
)

case(
    "post-start-exec",
    "until test -f /tmp/hook; do sleep 0.2; done; cat /tmp/hook",
    lifecycle={
        "postStart": {"exec": {"command": ["sh", "-c", "echo '$(A)' $A >/tmp/h; mv /tmp/h /tmp/hook"]}}
    },
    env=[{"name": "A", "value": "1"}],
    until=ended,
)
case("post-start-sleep", IDLE, ready, lifecycle={"postStart": {"sleep": {"seconds": 1}}})
for name, hook in {
    "fails": sh("echo secret; exit 4"),
    "absent": {"exec": {"command": ["absent"]}},
    "refused": get("/", 81),
    "tcp": {"tcpSocket": {"port": 80}},
}.items():
    case(f"post-start-{name}", "sleep 3600", ended, lifecycle={"postStart": hook})
case(
    "post-start-loop",
    "sleep 3600",
    waits("CrashLoopBackOff"),
    lifecycle={"postStart": sh("false")},
    restartPolicy="Always",
)
