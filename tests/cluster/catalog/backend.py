"""backend.py DELAY: a keep-alive HTTP server that answers with its name and what it received."""
import socket
import sys
import threading
import time

NAME = socket.gethostname()


def serve(connection):
    with connection, connection.makefile("rb") as stream:
        while request := stream.readline().decode():
            headers = []
            while line := stream.readline().decode().strip():
                name, _, value = line.partition(":")
                headers.append((name.lower(), value.strip()))
            if f"hold={NAME}" in request:
                print("holding")
                threading.Event().wait()
            if ("upgrade", "websocket") in headers and "upgrade" in dict(headers)["connection"].lower():
                # The answer to the key in RFC 6455.
                connection.sendall(
                    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
                    b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
                )
                while data := stream.read1():
                    connection.sendall(data)
                return
            size = len(stream.read(int(dict(headers).get("content-length", 0))))
            body = repr(dict(name=NAME, target=request.split()[1], headers=headers, size=size))
            connection.sendall(f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


time.sleep(int(sys.argv[1]))
listener = socket.create_server(("", 8000))
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],)).start()
