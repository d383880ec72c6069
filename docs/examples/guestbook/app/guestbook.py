"""Keeps the guest book's entries in Redis, and serves them to nginx over SCGI."""

import socket

TIMEOUT = 5


def read_reply(stream):
    line = stream.readline()
    kind, rest = line[:1], line[1:]
    if kind == b"*":
        return [read_reply(stream) for _ in range(int(rest))]
    if kind == b"$":
        return stream.read(int(rest) + 2)[:-2]
    if kind == b":":
        return int(rest)
    raise OSError(f"Redis replied {line!r}")


def redis(*words):
    with socket.create_connection((b"db", 6379), TIMEOUT) as db:
        db.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
        return read_reply(db.makefile("rb"))


def respond(request):
    size = b""
    while (digit := request.read(1)).isdigit():
        size += digit
    fields = request.read(int(size) + 1).split(b"\0")
    headers = dict(zip(fields[::2], fields[1::2]))
    entry = b" ".join(request.read(int(headers[b"CONTENT_LENGTH"])).split())
    if headers[b"REQUEST_METHOD"] == b"POST" and entry:
        redis(b"LPUSH", b"entries", entry)
    entries = redis(b"LRANGE", b"entries", b"0", b"99")
    return b"Status: 200 OK\r\nContent-Type: text/plain; charset=utf-8\r\n\r\n" + b"\n".join(entries)


server = socket.create_server(("", 4000))
while True:
    with server.accept()[0] as client, client.makefile("rb") as request:
        client.settimeout(TIMEOUT)
        try:
            client.sendall(respond(request))
        except (OSError, KeyError, ValueError) as error:
            print("request failed:", error)
