"""A real hub on a loopback port, and a proxy whose connections can be cut."""

import socket
import threading
import time
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from lightning_fed.hub.connection import Connection
from lightning_fed.hub.identity import Identity, create_identity, read_identity
from lightning_fed.hub.membership import read_membership
from lightning_fed.hub.roster import read_roster
from lightning_fed.hub.server import Server, find_server
from lightning_fed.hub.store import SHARED


class Hub:
    """Identities, a roster and a server in a folder. ``sites`` are names, or a mapping from names to ranks."""

    def __init__(self, folder, sites):
        self.folder = Path(folder) / "hub"
        self.directory = self.folder / "hub-data"
        self.sites = dict(sites) if isinstance(sites, dict) else dict.fromkeys(sites, 1)
        self.server, self._connections = None, []
        # Bound but not listening, so that nothing else gets the port while the server is down.
        self._reservation = socket.socket()
        self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reservation.bind(("127.0.0.1", 0))
        self.port = self._reservation.getsockname()[1]
        for name in ("hub", *self.sites):
            create_identity(self.identity(name), days=30)
        self.roster_path = self.write_roster("roster.yaml", self.sites)

    def write_roster(self, file, sites, port=None):
        content = {
            "hub": {"address": f"127.0.0.1:{port or self.port}", "certificate": "hub.crt"},
            "sites": [{"name": name, "certificate": f"{name}.crt", "ranks": ranks} for name, ranks in sites.items()],
        }
        (self.folder / file).write_text(yaml.safe_dump(content))
        return self.folder / file

    def roster_via(self, port):
        return self.write_roster(f"roster-{port}.yaml", self.sites, port)

    def identity(self, name):
        return self.folder / name

    def membership(self, name, roster=None):
        return read_membership(roster or self.roster_path, self.identity(name))

    def environment(self, name, roster=None):
        return self.membership(name, roster).environment()

    def connect(self, name, roster=None, timeout=60.0):
        self._connections.append(connection := Connection(self.membership(name, roster), timeout))
        return connection

    def start(self):
        """Start the server, which dies with the calling thread."""
        identity = read_identity(self.identity("hub"))
        self.server = Server(read_roster(self.roster_path), identity, self.directory, "127.0.0.1", self.port)

    def kill(self):
        if self.server:
            self.server.process.kill()
            self.server.close()
            self.server = None

    def close(self):
        for connection in self._connections:
            connection.close(failed=True)
        self.kill()
        self._reservation.close()

    def log(self):
        return (self.directory / "hub.log").read_text()

    def stored_bytes(self):
        """The size of the values in all stores, apart from each site's status."""
        total = 0
        for owner in (SHARED, *self.sites):
            state = self._ask(f"INFO.{owner}", '{"subjects_filter": ">"}')["state"]
            for subject in set(state.get("subjects", ())) - {f"store.{owner}.hub.status"}:
                message = self._ask(f"MSG.GET.{owner}", f'{{"last_by_subj": "{subject}"}}').get("message", {})
                total += len(subject) + len(message.get("data", "")) * 3 // 4
        return total

    @contextmanager
    def recording(self):
        """Collect (sender, receiver, bytes) of all that the running server relays or is asked to store."""
        record, link = [], self.server.link

        async def keep(message):
            _, sender, root, _, receiver, *_ = message.subject.split(".")
            record.append((sender, receiver if root == "mail" else "hub", message.data))

        for name in self.sites:
            for root in ("mail", "store"):
                link.run(link.subscribe, f"from.{name}.{root}.>", keep)
        self._ask(f"INFO.{SHARED}")  # a round trip, after which the subscriptions are active
        yield record
        self._ask(f"INFO.{SHARED}")
        record = []

    def _ask(self, operation, arguments=""):
        return self.server.link.run(self.server.link.request, f"$JS.API.STREAM.{operation}", arguments.encode())


def require_server():
    try:
        return find_server()
    except FileNotFoundError:
        pytest.skip("needs nats-server")


@contextmanager
def running_hub(folder, sites=("north", "south", "west")):
    require_server()
    hub = Hub(folder, sites)
    try:
        hub.start()
        yield hub
    finally:
        hub.close()


class Proxy:
    """Forwards a loopback port of its own to another one."""

    def __init__(self, target):
        self._target, self._sockets, self._muted, self._is_cut = target, [], set(), False
        self._lock = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.cut()
        _close(self._listener)

    def cut(self, silently=False):
        """End all connections and refuse new ones. ``silently`` leaves them open and drops their data for good."""
        with self._lock:
            self._is_cut = True
            self._muted.update(self._sockets)
            while self._sockets and not silently:
                _close(self._sockets.pop())

    def restore(self):
        self._is_cut = False

    def _accept(self):
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                with self._lock:
                    far = socket.socket()
                    if self._is_cut or far.connect_ex(("127.0.0.1", self._target)):
                        _close(near, far)
                        continue
                    for source in (near, far):
                        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        self._sockets.append(source)
                    for pair in ((near, far), (far, near)):
                        threading.Thread(target=self._forward, args=pair, daemon=True).start()

    def _forward(self, source, sink):
        with suppress(OSError):
            while data := source.recv(2**18):
                if source not in self._muted:
                    sink.sendall(data)
        if source not in self._muted:
            with suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)


def _close(*sockets):
    for one in sockets:
        with suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)
        one.close()


def eventually(condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.02)


def write_certificate(path, names, issuer=None, may_sign=False):
    """Write an identity that `lightning-fed identity` would not, and return it. With an issuer it has the chain."""
    key, now = Ed25519PrivateKey.generate(), datetime.now(UTC)
    subject, signer = (
        x509.Name.from_rfc4514_string(f"CN={n}") for n in (names[0], issuer.name if issuer else names[0])
    )
    certificate = (
        x509.CertificateBuilder(signer, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(may_sign, None), critical=True)
        .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
        .sign(issuer.key if issuer else key, None)
    )
    identity = Identity(names[0], path, certificate.public_bytes(Encoding.PEM).decode(), key)
    identity.certificate_file.write_text(identity.certificate + (issuer.certificate if issuer else ""))
    identity.key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return identity
