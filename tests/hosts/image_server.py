"""An HTTP server for images, on a socket that the test gives it."""

import contextlib
import hashlib
import http.server
import shutil
import threading
from pathlib import Path

from bettercompute.protocol import messages


class ImageServer(http.server.ThreadingHTTPServer):
    """`answers` has, by path, the bytes or the file to serve, or a function that answers the request itself."""

    def __init__(self, listener):
        super().__init__(listener.getsockname(), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.url = "http://{}:{}".format(*listener.getsockname())
        self.answers = {}
        self.asked = []

    def add(self, content, image_format="raw", **fields):
        """Serve an image, and return it as an entry names it."""
        sha256 = hashlib.sha256(content.read_bytes() if isinstance(content, Path) else content)
        self.answers[f"/{sha256.hexdigest()}"] = content
        url = f"{self.url}/{sha256.hexdigest()}"
        return messages.InstanceImage(url=url, sha256=sha256.digest(), format=image_format, **fields)


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.asked.append(self.path)
        answer = self.server.answers.get(self.path)
        with contextlib.suppress(ConnectionError):
            if answer is None:
                self.send_error(404)
            elif isinstance(answer, bytes):
                self.begin(200, {"content-length": len(answer)})
                self.wfile.write(answer)
            elif isinstance(answer, Path):
                self.begin(200, {"content-length": answer.stat().st_size})
                with answer.open("rb") as file:
                    shutil.copyfileobj(file, self.wfile)
            else:
                answer(self)

    def begin(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serve_images(listener, address):
    listener.bind((address, 0))
    listener.listen()
    with ImageServer(listener) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
