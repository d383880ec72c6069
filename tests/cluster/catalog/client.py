"""client.py ADDRESS DIR FUNCTION [ARG...]: checks a router, and prints PASSED or FAILED.

DIR is the example's copy. A function that runs in the background ends when a file appears there.
"""
import ast
import http.client
import socket
import ssl
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ADDRESS, DIR = sys.argv[1], Path(sys.argv[2])
TIMEOUT_S = 55
# Longer than the proxies' default timeouts.
QUIET_S = 65
FORGED = """Forwarded X-Forwarded-For x-forwarded-for X-Forwarded-Host X-Forwarded-Proto X-Forwarded-Port
    X-Forwarded-Prefix X-Forwarded-Ssl X-Forwarded-User X-Real-IP X_Forwarded_For X-Real_IP
    X-Client-IP True-Client-IP X-Original-URL X-Rewrite-URL Proxy""".split()
# The only route is shop.lan/api.
STATUSES = [
    ("shop.lan/api", "/admin", 400),
    ("shop.lan:80@other.lan", "/api", 400),
    ("other.lan,shop.lan", "/api", 400),
    ("shop.lan:x", "/api", 400),
    ("shop.lan", "/api/../admin", 400),
    ("shop.lan", "/admin/../api", 400),
    ("shop.lan", "/api/%2E%2e/admin", 400),
    ("shop.lan", "/api/..%2fadmin", 400),
    ("shop.lan", "/api/..;/admin", 400),
    ("shop.lan", "/api/..\\admin", 400),
    ("shop.lan", "/api/..?a", 400),
    ("shop.lan", "/api/%zz", 400),
    ("shop.lan", "/admin", 404),
    ("[fd00::1]:80", "/api", 404),
    ("SHOP.lan.:80", "/api", 200),
    ("shop.lan", "/%61pi", 200),
    ("shop.lan", "/api/.well-known/a..b/...", 200),
    ("shop.lan", "/api//a%2Fb%20c?next=/../x", 200),
]


def connect(tls=False):
    plain = socket.create_connection((ADDRESS, 443 if tls else 80), TIMEOUT_S)
    if not tls:
        return plain
    return ssl.create_default_context(cafile=DIR / "cert.pem").wrap_socket(plain, server_hostname="shop.lan")


def send(connection, target, host="shop.lan", headers=(), body=b""):
    lines = [f"{'POST' if body else 'GET'} {target} HTTP/1.1", f"Host: {host}", *headers]
    if body:
        lines.append(f"Content-Length: {len(body)}")
    connection.sendall("\r\n".join([*lines, "", ""]).encode() + body)
    response = http.client.HTTPResponse(connection)
    response.begin()
    return response


def ask(target, tls=False, **request):
    """Returns the status, and what the backend saw."""
    with connect(tls) as connection:
        response = send(connection, target, **request)
        return response.status, ast.literal_eval(response.read().decode()) if response.status == 200 else {}


def poll(target):
    for _ in range(900):
        try:
            yield (last := ask(target, tls=True))
        except OSError as error:
            last = error
        time.sleep(0.1)
    raise TimeoutError(f"{target}: {last}")


def reach(target, count):
    names = set()
    for status, seen in poll(target):
        if status == 200:
            names.add(seen["name"])
        if len(names) == int(count):
            return


def unrouted(expected):
    next(status for status, _ in poll("/") if status == int(expected))


def requests():
    with connect() as connection:
        me = connection.getsockname()[0]
    for tls in (False, True):
        for host, target, expected in STATUSES:
            status, seen = ask(target, tls, host=host)
            assert (status, seen.get("target", target)) == (expected, target), (host, target, status, seen)
        status, seen = ask("http://shop.lan/api", tls, host="other.lan")
        assert status == 400 or (status == 200 and "other.lan" not in repr(seen)), (status, seen)

        headers = [f"{name}: forged" for name in FORGED] + ["Authorization: kept"]
        for more in ([], ["Connection: X-Real-IP, X-Forwarded-For, forged"]):
            _, seen = ask("/api", tls, host="shop.lan:81", headers=headers + more)
            assert "forged" not in repr(seen), seen
            for name, value in {
                "authorization": "kept",
                "host": "shop.lan:81",
                "x-forwarded-host": "shop.lan:81",
                "x-forwarded-proto": "https" if tls else "http",
                "x-forwarded-for": me,
                "x-real-ip": me,
            }.items():
                assert [v for n, v in seen["headers"] if n == name] == [value], (name, seen)

        status, seen = ask("/api", tls, body=bytes(20 << 20))
        assert seen.get("size") == 20 << 20, (status, seen)
        echo(upgrade(tls))


def upgrade(tls):
    connection = connect(tls)
    headers = ["Connection: keep-alive, Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"]
    status = send(connection, "/api", headers=[*headers, "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="]).status
    assert status == 101, status
    return connection


def echo(connection):
    connection.sendall(b"x")
    assert connection.recv(1) == b"x", "the WebSocket was closed"


def websocket(end):
    connections = [upgrade(False), upgrade(True)]
    print("STARTED")
    time.sleep(QUIET_S)
    while not (DIR / end).exists():
        time.sleep(0.1)
    for connection in connections:
        echo(connection)


def repeat(target, end, body=b""):
    while not (DIR / end).exists():
        try:
            status, seen = ask(target, body=body)
        except ConnectionResetError:
            # Caddy can drop a connection that arrives during a reload, as the manual says.
            if DIR.name != "caddy":
                raise
            status, seen = ask(target, body=body)
        assert seen.get("size") == len(body), (end, body, status, seen)
        time.sleep(0.05)


def held(name):
    repeat(f"/slow?hold={name}", "unplugged")


def load(end, *methods):
    with ThreadPoolExecutor(len(methods)) as pool:
        clients = [pool.submit(repeat, "/slow", end, b"x" * (it == "POST")) for it in methods]
        print("STARTED")
        for client in clients:
            client.result()


try:
    globals()[sys.argv[3]](*sys.argv[4:])
    print("PASSED")
except Exception:
    print(traceback.format_exc(), "FAILED")
