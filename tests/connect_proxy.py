"""A small HTTP proxy that knows CONNECT (RFC 9110), as firewalls have them."""

import base64
import socket
import threading
from contextlib import suppress


class ConnectProxy:
    """Lets TCP through to one port of this machine, whatever the name of the host."""

    def __init__(self, port: int, user: str = "", password: str = "") -> None:
        """port: the only one that it lets anybody to; user: whom it wants to see, if anybody."""
        self._allowed = port
        self._wants = base64.b64encode(f"{user}:{password}".encode()).decode() if user else ""
        #: Answered in place of all others, where it is set.
        self.answer = b""
        #: What was asked for: ``host:port``.
        self.asked: list[str] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._open: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def cut(self) -> None:
        """End what is open, for both sides."""
        for one in self._open:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
        self._open.clear()

    def close(self) -> None:
        self._listener.close()
        self.cut()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                ours, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(ours,), daemon=True).start()

    def _serve(self, ours: socket.socket) -> None:
        request = b""
        while b"\r\n\r\n" not in request:
            data = ours.recv(4096)
            if not data:
                return
            request += data
        words = request.decode().split("\r\n")
        target = words[0].split()[1]
        self.asked.append(target)
        answer = self.answer or self._judge(target, words)
        if not answer.startswith(b"HTTP/1.1 200"):
            ours.sendall(answer)
            ours.close()
            return
        theirs = socket.create_connection(("127.0.0.1", self._allowed))
        self._open += [ours, theirs]
        # In two pieces, as a slow network may have it
        ours.sendall(answer[:5])
        ours.sendall(answer[5:])
        threading.Thread(target=self._copy, args=(theirs, ours), daemon=True).start()
        self._copy(ours, theirs)

    def _judge(self, target: str, words: list[str]) -> bytes:
        if self._wants and f"Proxy-Authorization: Basic {self._wants}" not in words:
            return b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n"
        if target.rpartition(":")[2] != str(self._allowed):
            return b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"
        return b"HTTP/1.1 200 Connection established\r\nVia: 1.1 test\r\n\r\n"

    @staticmethod
    def _copy(source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)
