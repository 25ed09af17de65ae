"""An HTTPS server at all addresses. It prints a line for each connection.

It answers with the header `Host`. The host `big` gets a megabyte, and `slow` never gets its body.
"""

import socket
import ssl
import threading


def answer(context: ssl.SSLContext, connection: socket.socket) -> None:
    try:
        with context.wrap_socket(connection, server_side=True) as client:
            head = client.recv(4096).lower()
            host = head.partition(b"host: ")[2].partition(b"\r")[0]
            body = b"x" * 1_000_000 if host.startswith(b"big") else host

            client.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body))
            if host.startswith(b"slow"):
                print("stalling", flush=True)
                client.recv(1)
            else:
                client.sendall(body)
    except OSError as error:
        print(error, flush=True)


def main() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("mock.pem", "mock.key")
    listener = socket.create_server(("", 443), family=socket.AF_INET6, dualstack_ipv6=True)
    print("listening", flush=True)

    while True:
        connection, _ = listener.accept()
        print("accepted", flush=True)
        threading.Thread(target=answer, args=(context, connection), daemon=True).start()


main()
